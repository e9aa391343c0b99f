//! Protects a *hidden gap*: messages beyond the broker's floor that the group may have processed. Their acks were lost in a
//! crash, or a rewind has undone them. Only their records skip them, so they count as unsurveyed.

use std::time::SystemTime;

use inbox_core::Checkpoint;

use super::observation::PartitionObservation;
use super::row::Ledger;

/// The gate lets no more positions than this pass beyond the last checkpoint. Without a bound, frequent restarts of a lagging
/// group would keep purges waiting for good.
const MAX_LEAD: u64 = 1_000_000;

/// Returns whether a stored checkpoint makes purges spare the record of a delivery after a crash. Otherwise, the delivery has to
/// wait for the next one.
pub(crate) fn is_purge_protected(checkpoint: &Checkpoint, position: u64) -> bool {
    checkpoint.is_open && !checkpoint.is_released && position < lead_limit(checkpoint)
}

/// Returns the time after which the messages from the checkpoint's next position on were first delivered.
pub(crate) fn records_needed_since(checkpoint: &Checkpoint) -> SystemTime {
    let ahead = (checkpoint.unsurveyed.iter()).filter(|unsurveyed| checkpoint.next < unsurveyed.positions.end);
    ahead.fold(checkpoint.complete_at, |time, unsurveyed| time.min(unsurveyed.since))
}

/// Returns whether a checkpoint speaks of positions beyond the floor, or will do so, so that the end of the log matters.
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

/// A process that stops can close the checkpoint just before another one gets deliveries, and crashes.
fn has_later_deliveries(observation: &PartitionObservation<'_>, checkpoint: &Checkpoint) -> bool {
    observation.other_clients_until() > checkpoint.next.max(observation.progress.floor)
}

impl Ledger {
    /// The subscription can get no message at or above this position now.
    pub(crate) fn on_log_end_seen(&mut self, end: u64) {
        self.event("log ends", |this| this.limit_unsurveyed(end));
    }

    /// Keeps the records of a hidden gap until the subscription has passed it. No record was deleted since `kept_since`.
    pub(super) fn protect_hidden_gap(
        &mut self,
        observation: &PartitionObservation<'_>,
        log_end: Option<u64>,
        kept_since: Option<SystemTime>,
    ) {
        let row = &mut self.row;
        if may_have_hidden_gap(observation, row) {
            // Purges have not waited for a closed checkpoint, which needed none of the records that they have deleted.
            let deleted_until = kept_since.unwrap_or(observation.now);
            let since = match row.complete_at {
                complete_at if row.is_open => complete_at,
                complete_at => complete_at.max(deleted_until),
            };
            if has_later_deliveries(observation, row) && row.complete_at < deleted_until {
                row.passed.end = row.passed.end.max(observation.other_clients_until());
            }
            // A move may also have been a program without checkpoints, which can have got anywhere.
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

    /// Counts the unsurveyed positions as passed if some of their records may have been deleted nevertheless.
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
