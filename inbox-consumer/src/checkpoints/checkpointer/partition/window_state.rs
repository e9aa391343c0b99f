//! [`WindowState`]: the per-partition state that we discard when a rebalance, rewind, restore or failover interrupts
//! our view of the partition. Also decides when to check that the broker's log has not been replaced or truncated.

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

/// How often to check the log while purges are waiting for the group to consume messages that have not been delivered
/// yet. If the log loses those messages, only asking for its end reveals that. Until we do, purges wait in vain.
const VERIFY_INTERVAL_WHILE_PURGES_WAIT: Duration = Duration::from_secs(60);

pub(super) struct WindowState {
    pub(super) window: ObservationWindow,
    /// When we last checked that the log still has the checkpoint's anchors, the past messages by which we recognize
    /// it. `None` if we put off the first check to let deliveries through sooner. The checkpoint then does not advance
    /// until the check is done.
    pub(super) anchors_verified_at: Option<Instant>,
    /// Whether the checkpoint had an anchor (the position and id of a past message) after our last update. If one
    /// appears later, we compare it with the log, because it may come from a process that derives message ids
    /// differently.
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

/// What the log has at the last acked position, just below the broker's committed offset (`floor`).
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
            // To detect a later truncation, the checkpoint needs to remember a message at the end of the acked range.
            // We may not have received that message: the broker's committed offset (`floor`) also moves past messages
            // that the filter excluded or that went to another process. In that case, read it from the log.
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
            // Do not store the message that we just read as an anchor while acked messages remain to be checked for
            // lost records. That check reruns messages, and takes a matching anchor as proof that the log is the same
            // as before. An anchor that we have just read would match even a replaced log.
            _ if ledger.gap(observation, &self.window).is_some() => {}
            BeforeFloor::Message(anchor) => ledger.on_anchors_seen(&[anchor]),
            BeforeFloor::Missing => ledger.on_floor_not_found(observation),
            BeforeFloor::NotRead => {}
        }
        if let Some(end) = log_state.end {
            ledger.on_log_end_seen(end);
        }
        // The broker may have deleted messages that the checkpoint remembers. Warn about that only on the first check
        // after we start watching the partition. A stream that keeps just the last message per subject would otherwise
        // cause a warning on every poll.
        if self.anchors_verified_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// Returns whether purges are waiting for messages that have not been delivered to us yet. Purges wait until all
/// `unsurveyed` positions are accounted for. After a crash or a rewind, that range can reach beyond the deliveries.
fn awaits_deliveries(observation: &PartitionObservation<'_>, row: &Checkpoint) -> bool {
    row.unsurveyed
        .iter()
        .any(|unsurveyed| observation.dispatched_until() < unsurveyed.positions.end)
}
