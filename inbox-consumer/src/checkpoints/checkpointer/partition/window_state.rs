//! [`WindowState`]: all that ends with a track, and its questions to the log.

use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;
use tokio::time::Instant;

use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{Ledger, LogMatch, ObservationWindow, PartitionObservation};
use crate::checkpoints::scan::{GapScanState, Survey};
use crate::checkpoints::servers::{Failure, LogReader};

/// How often the log is recognized without a reason.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The same while purges wait for messages that are yet to be delivered. If the log loses those, no anchor shows it.
const VERIFY_INTERVAL_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct WindowState {
    pub(super) window: ObservationWindow,
    /// `None` if deliveries have passed before the log was asked. The checkpoint then stays as it is.
    pub(super) anchors_verified_at: Option<Instant>,
    /// Whether the checkpoint had an anchor after the last update. Otherwise, a new one may show other ids.
    pub(super) has_had_anchor: bool,
    pub(super) gap_scan: GapScanState,
    pub(super) survey: Option<Survey>,
}

/// What the log has shown during a track.
pub(super) struct LogState {
    pub(super) log_match: LogMatch,
    before_floor: BeforeFloor,
    /// The end of the log, if that was needed.
    end: Option<u64>,
}

/// What the log has just before the floor.
#[derive(Clone, Copy)]
enum BeforeFloor {
    NotRead,
    Message(Anchor),
    Missing,
}

impl WindowState {
    /// Returns whether it is time to recognize the log without a reason.
    pub(super) fn is_verification_due(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let interval = if awaits_deliveries(observation, row) {
            VERIFY_INTERVAL_WHILE_PURGES_WAIT
        } else {
            VERIFY_INTERVAL
        };
        self.anchors_verified_at.is_none_or(|time| time.elapsed() >= interval)
    }

    /// Returns whether the log has to show its anchors before the checkpoint covers more.
    pub(super) fn needs_verification(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let has_new_acks = !self.window.anchors_to_check().is_empty() || row.next < observation.progress.floor;
        let has_surveyed = self.survey.as_ref().is_some_and(Survey::has_covered);
        let has_first_anchor = row.anchor.is_some() && !self.has_had_anchor;
        self.anchors_verified_at.is_none()
            || (self.window.is_shared(observation) && has_new_acks)
            || has_surveyed
            || has_first_anchor
    }

    pub(super) async fn probe_log(
        &mut self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        row: &Checkpoint,
    ) -> Result<LogState, Failure> {
        let mut seen = Vec::new();
        let mut before_floor = BeforeFloor::NotRead;
        if self.window.is_shared(observation) {
            // The floor also passes what a filter leaves out, or another process has got.
            let floor = observation.progress.floor;
            if row.next.max(row.recognized_until()).max(self.window.seen_until()) < floor {
                let anchor = log.anchor_at(&row.partition, floor - 1).await?;
                before_floor = anchor.map_or(BeforeFloor::Missing, BeforeFloor::Message);
            }
            seen.extend(self.window.anchors_to_check());
            if let Some(survey) = &mut self.survey {
                seen.extend(survey.findings().anchors.last());
            }
        }
        let log_match = verify_anchors(log, row, &seen, observation.unacked()).await?;
        let mut end = None;
        if self.is_verification_due(observation, row) && awaits_deliveries(observation, row) {
            end = Some(log.end(&row.partition).await?);
        }
        Ok(LogState {
            log_match,
            before_floor,
            end,
        })
    }

    pub(super) fn apply_log_state(
        &mut self,
        log_state: &LogState,
        observation: &PartitionObservation<'_>,
        ledger: &mut Ledger,
    ) {
        ledger.on_anchors_verified(observation, log_state.log_match);
        match log_state.before_floor {
            _ if log_state.log_match != LogMatch::Same => self.survey = None,
            // Lost messages have to be recognized by older anchors.
            _ if ledger.gap(observation, &self.window).is_some() => {}
            BeforeFloor::Message(anchor) => ledger.on_anchors_seen(&[anchor]),
            BeforeFloor::Missing => ledger.on_floor_not_found(observation),
            BeforeFloor::NotRead => {}
        }
        if let Some(end) = log_state.end {
            ledger.on_log_end_seen(end);
        }
        // A stream that keeps only the last message of each subject would cause a warning in each round.
        if self.anchors_verified_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// Returns whether there are unsurveyed positions that the subscription has not reached.
fn awaits_deliveries(observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed
        .iter()
        .any(|unsurveyed| observation.dispatched_until() < unsurveyed.positions.end)
}
