//! [`Watch`]: all that ends with a track, and its questions to the log.

use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;
use tokio::time::Instant;

use crate::checkpoints::evidence::recognize;
use crate::checkpoints::ledger::{Ledger, Look, Recognition, Track};
use crate::checkpoints::scan::{GapMemory, Survey};
use crate::checkpoints::servers::{Failure, Reader};

/// How often the log is recognized without a reason.
const RECOGNITION: Duration = Duration::from_secs(10 * 60);

/// The same while purges wait for messages that are yet to be delivered. If the log loses those, no anchor shows it.
const RECOGNITION_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct Watch {
    pub(super) track: Track,
    /// `None` if deliveries have passed before the log was asked. The checkpoint then stays as it is.
    pub(super) recognized_at: Option<Instant>,
    /// Whether the checkpoint had an anchor after the last update. Otherwise, a new one may show other ids.
    pub(super) has_had_anchor: bool,
    pub(super) gap: GapMemory,
    pub(super) survey: Option<Survey>,
}

/// What the log has shown during a track.
pub(super) struct LogState {
    pub(super) recognition: Recognition,
    before_floor: BeforeFloor,
    /// The end of the log, if that was needed.
    end: Option<u64>,
}

/// What the log has just before the floor.
#[derive(Clone, Copy)]
enum BeforeFloor {
    NotAsked,
    Message(Anchor),
    Nothing,
}

impl Watch {
    /// Returns whether it is time to recognize the log without a reason.
    pub(super) fn is_due(&self, look: &Look<'_>, row: &Checkpoint) -> bool {
        let interval = if awaits_deliveries(look, row) {
            RECOGNITION_WHILE_PURGES_WAIT
        } else {
            RECOGNITION
        };
        self.recognized_at.is_none_or(|time| time.elapsed() >= interval)
    }

    /// Returns whether the log has to show its anchors before the checkpoint covers more.
    pub(super) fn needs_anchors(&self, look: &Look<'_>, row: &Checkpoint) -> bool {
        let has_news = !self.track.anchors_to_check().is_empty() || row.next < look.progress.floor;
        let has_surveyed = self.survey.as_ref().is_some_and(Survey::has_covered);
        let has_first_anchor = row.anchor.is_some() && !self.has_had_anchor;
        self.recognized_at.is_none() || (self.track.is_shared(look) && has_news) || has_surveyed || has_first_anchor
    }

    pub(super) async fn ask_for_anchors(
        &mut self,
        log: &Reader,
        look: &Look<'_>,
        row: &Checkpoint,
    ) -> Result<LogState, Failure> {
        let mut seen = Vec::new();
        let mut before_floor = BeforeFloor::NotAsked;
        if self.track.is_shared(look) {
            // The floor also passes what a filter leaves out, or another process has got.
            let floor = look.progress.floor;
            if row.next.max(row.recognized_until()).max(self.track.seen_until()) < floor {
                let anchor = log.anchor_at(&row.partition, floor - 1).await?;
                before_floor = anchor.map_or(BeforeFloor::Nothing, BeforeFloor::Message);
            }
            seen.extend(self.track.anchors_to_check());
            if let Some(survey) = &mut self.survey {
                seen.extend(survey.findings().anchors.last());
            }
        }
        let recognition = recognize(log, row, &seen, look.unacked()).await?;
        let mut end = None;
        if self.is_due(look, row) && awaits_deliveries(look, row) {
            end = Some(log.end(&row.partition).await?);
        }
        Ok(LogState {
            recognition,
            before_floor,
            end,
        })
    }

    pub(super) fn note(&mut self, found: &LogState, look: &Look<'_>, ledger: &mut Ledger) {
        ledger.recognized(look, found.recognition);
        match found.before_floor {
            _ if found.recognition != Recognition::Same => self.survey = None,
            // Lost messages have to be recognized by older anchors.
            _ if ledger.gap(look, &self.track).is_some() => {}
            BeforeFloor::Message(anchor) => ledger.anchored(&[anchor]),
            BeforeFloor::Nothing => ledger.floor_not_found(look),
            BeforeFloor::NotAsked => {}
        }
        if let Some(end) = found.end {
            ledger.log_ends_at(end);
        }
        // A stream that keeps only the last message of each subject would cause a warning in each round.
        if self.recognized_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// Returns whether there are unsurveyed positions that the subscription has not reached.
fn awaits_deliveries(look: &Look<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed.iter().any(|left| look.reach() < left.positions.end)
}
