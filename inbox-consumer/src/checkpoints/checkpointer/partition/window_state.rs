//! [`WindowState`]: the per-partition state that we discard when the [window](ObservationWindow) ends. Also decides
//! when to check that the broker's log has not been replaced or truncated.

use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;
use tokio::time::Instant;

use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{Ledger, LogMatch, ObservationWindow, PartitionObservation};
use crate::checkpoints::scan::{GapScanState, Survey};
use crate::checkpoints::servers::{Failure, LogReader};

/// How often to check that the broker's log has not been replaced or truncated, if nothing triggers that check sooner.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// How often to ask for the end of the log while purges are blocked until the group reaches a position that has not
/// been delivered yet.
///
/// Say that purges are blocked until position 500, and the log is then truncated to 400. Position 500 may never be
/// delivered, so purges stay blocked until we see the log's new end.
const VERIFY_INTERVAL_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct WindowState {
    pub(super) window: ObservationWindow,
    /// When we last checked that the broker's log has not been replaced or truncated. `None` if we postponed the first
    /// check in order to let deliveries through sooner. While this is `None`, the checkpoint does not advance.
    pub(super) anchors_verified_at: Option<Instant>,
    /// Whether the checkpoint had an [anchor](Anchor) after our last update. Used to notice that another process has
    /// added the first anchor.
    pub(super) has_had_anchor: bool,
    pub(super) gap_scan: GapScanState,
    pub(super) survey: Option<Survey>,
}

/// What `probe_log` found when it compared the broker's log with the checkpoint.
pub(super) struct LogState {
    pub(super) log_match: LogMatch,
    before_floor: BeforeFloor,
    /// The end of the log, if we had to ask the broker for it.
    end: Option<u64>,
}

/// What the log has at the last acked position, just below the [floor](crate::broker::LogProgress::floor).
#[derive(Clone, Copy)]
enum BeforeFloor {
    NotRead,
    Message(Anchor),
    Missing,
}

impl WindowState {
    /// Returns whether it is time for the periodic check that the log has not been replaced or truncated.
    pub(super) fn is_verification_due(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let interval = if awaits_deliveries(observation, row) {
            VERIFY_INTERVAL_WHILE_PURGES_WAIT
        } else {
            VERIFY_INTERVAL
        };
        self.anchors_verified_at.is_none_or(|time| time.elapsed() >= interval)
    }

    /// Returns whether we must check that the log has not been replaced or truncated before the checkpoint marks more
    /// positions as finished.
    pub(super) fn needs_verification(&self, observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
        let has_new_acks = !self.window.anchors_to_check().is_empty() || row.next < observation.progress.floor;
        let has_surveyed = self.survey.as_ref().is_some_and(Survey::has_covered);
        // If the checkpoint has gained its first anchor since our last update, another process wrote it. We then reread
        // the anchor's message, to see whether that process derives the same ids as we do.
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
            // We detect a truncation by storing the last acked message as an anchor, and checking later that the log
            // still has it. This process may never have received that message, because it went to another process or
            // the subscription's filter excluded it. In that case, read it from the log. It lies just below the floor.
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
            // Before we rerun messages from a gap, we look up the anchor to make sure that the log was not replaced. An
            // anchor that we have only just read would pass that test even in a replaced log, so store none while there
            // is a gap.
            _ if ledger.gap(observation, &self.window).is_some() => {}
            BeforeFloor::Message(anchor) => ledger.on_anchors_seen(&[anchor]),
            BeforeFloor::Missing => ledger.on_floor_not_found(observation),
            BeforeFloor::NotRead => {}
        }
        if let Some(end) = log_state.end {
            ledger.on_log_end_seen(end);
        }
        // The ledger queues a warning if the broker has deleted an anchor's message. Keep that warning only on our
        // first check of the log. A stream that retains just the last message per subject deletes messages all the
        // time, and would cause a warning on every poll.
        if self.anchors_verified_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// Returns whether purges are blocked by messages that have not been delivered to us yet.
///
/// After a crash or a rewind, messages ahead of us may already have been processed. The checkpoint lists their
/// positions as [unsurveyed](Checkpoint::unsurveyed), which makes purges keep their records until the group has passed
/// those positions.
fn awaits_deliveries(observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed
        .iter()
        .any(|unsurveyed| observation.dispatched_until() < unsurveyed.positions.end)
}
