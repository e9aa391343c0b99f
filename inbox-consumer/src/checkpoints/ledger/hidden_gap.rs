//! Keeps purges from deleting the records of a *hidden gap*: messages that the group may already have processed, but
//! that the broker considers unacked because of a crash or a rewind.
//!
//! The broker will deliver these messages again, and only their records prevent a second run. We therefore add their
//! positions to the checkpoint's `unsurveyed` range, which makes purges wait.

use std::time::SystemTime;

use inbox_core::Checkpoint;

use super::observation::PartitionObservation;
use super::row::Ledger;

/// How many positions a consumer may run ahead of its last stored checkpoint.
///
/// After a crash, purges wait until the group has passed every position that the crashed process may have reached.
/// Without this bound, that would be the end of the log, and a lagging group that restarts often would block purges
/// forever.
const MAX_LEAD: u64 = 1_000_000;

/// Returns whether the stored checkpoint would keep purges from deleting the record for `position` if we crashed now.
/// If not, the delivery must wait for the next checkpoint write. Otherwise, a crash followed by a purge could repeat
/// its effects.
pub(crate) fn is_purge_protected(checkpoint: &Checkpoint, position: u64) -> bool {
    checkpoint.is_open && !checkpoint.is_released && position < lead_limit(checkpoint)
}

/// Returns a lower bound on when the messages from the checkpoint's `next` on were first delivered. To check those
/// messages, we need all records written since that time.
pub(crate) fn records_needed_since(checkpoint: &Checkpoint) -> SystemTime {
    let ahead = (checkpoint.unsurveyed.iter()).filter(|unsurveyed| checkpoint.next < unsurveyed.positions.end);
    ahead.fold(checkpoint.complete_at, |time, unsurveyed| time.min(unsurveyed.since))
}

/// Returns whether we must ask the broker where the log ends, so that the checkpoint does not keep waiting for messages
/// that do not exist. We must if the checkpoint refers to positions above the broker's committed offset, or is about to
/// because of a crash or an offset reset.
pub(crate) fn needs_log_end(observation: &PartitionObservation<'_>, checkpoint: &Checkpoint) -> bool {
    let unsurveyed_end = checkpoint.unsurveyed.iter().map(|unsurveyed| unsurveyed.positions.end);
    may_have_hidden_gap(observation, checkpoint)
        || observation.progress.floor < unsurveyed_end.fold(checkpoint.passed.end, u64::max)
}

fn lead_limit(checkpoint: &Checkpoint) -> u64 {
    checkpoint.next.max(checkpoint.reached).saturating_add(MAX_LEAD)
}

fn may_have_hidden_gap(observation: &PartitionObservation<'_>, checkpoint: &Checkpoint) -> bool {
    checkpoint.is_open || observation.has_moved(checkpoint) || has_later_deliveries(observation, checkpoint)
}

/// Returns whether other clients have received messages beyond both the checkpoint and the broker's committed offset.
/// This can happen even if the checkpoint shows a clean shutdown: one process stops, and another then receives
/// deliveries and crashes.
fn has_later_deliveries(observation: &PartitionObservation<'_>, checkpoint: &Checkpoint) -> bool {
    observation.other_clients_until() > checkpoint.next.max(observation.progress.floor)
}

impl Ledger {
    /// Records that the log currently ends at `end`, so that purges stop waiting for positions that have no message.
    pub(crate) fn on_log_end_seen(&mut self, end: u64) {
        self.event("log ends", |this| this.limit_unsurveyed(end));
    }

    /// Makes purges keep the records of messages that may be processed but unacked after a crash or a rewind. Marks
    /// their positions as `unsurveyed`, so that purges wait until the subscription has passed them.
    ///
    /// `kept_since` is a time since which no record has been purged.
    pub(super) fn protect_hidden_gap(
        &mut self,
        observation: &PartitionObservation<'_>,
        log_end: Option<u64>,
        kept_since: Option<SystemTime>,
    ) {
        let row = &mut self.row;
        if may_have_hidden_gap(observation, row) {
            // Protect only the records that still exist. After a clean shutdown, purges do not wait for the checkpoint,
            // and may have deleted records newer than its `complete_at`. That is harmless, because the checkpoint
            // needed none of them.
            let deleted_until = kept_since.unwrap_or(observation.now);
            let since = match row.complete_at {
                complete_at if row.is_open => complete_at,
                complete_at => complete_at.max(deleted_until),
            };
            if has_later_deliveries(observation, row) && row.complete_at < deleted_until {
                row.passed.end = row.passed.end.max(observation.other_clients_until());
            }
            // What looks like an offset reset may be the work of a consumer that keeps no checkpoints. That consumer
            // could have processed messages arbitrarily far ahead, so protect the whole rest of the log.
            let end = if observation.has_moved(row) {
                u64::MAX
            } else {
                lead_limit(row).max(observation.dispatched_until().saturating_add(MAX_LEAD))
            };
            let start = row.next.min(row.recognized_until().max(observation.progress.floor));
            row.add_unsurveyed(start..end.min(log_end.unwrap_or(end)), since);
        }
        self.limit_unsurveyed(log_end.unwrap_or(u64::MAX));
        self.extend_doubt_if_purged(kept_since);
    }

    /// Handles a purge that may have deleted records that we still had to look up (the `unsurveyed` range). Marks those
    /// positions as possibly processed, so that a delivery there without a record is reported instead of treated as
    /// new.
    pub(super) fn extend_doubt_if_purged(&mut self, kept_since: Option<SystemTime>) {
        let row = &mut self.row;
        if let Some(unsurveyed) =
            (row.unsurveyed.as_ref()).filter(|unsurveyed| kept_since.is_none_or(|kept| unsurveyed.since < kept))
        {
            row.passed.end = row.passed.end.max(unsurveyed.positions.end);
        }
    }

    fn limit_unsurveyed(&mut self, end: u64) {
        if let Some(unsurveyed) = &mut self.row.unsurveyed {
            unsurveyed.positions.end = unsurveyed.positions.end.min(end);
        }
        self.row
            .unsurveyed
            .take_if(|unsurveyed| unsurveyed.positions.is_empty());
    }
}
