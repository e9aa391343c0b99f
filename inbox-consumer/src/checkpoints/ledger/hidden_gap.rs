//! Keeps purges from deleting the records of a *hidden gap*: messages that the group may already have processed, but
//! that the broker considers unacked because of a crash or a rewind.
//!
//! The broker will deliver these messages again, and only their records prevent a second run. We therefore add their
//! positions to the checkpoint's [unsurveyed](Checkpoint::unsurveyed) range, which makes purges keep those records.

use std::time::SystemTime;

use inbox_core::Checkpoint;

use super::observation::PartitionObservation;
use super::row::Ledger;

/// How many positions a consumer may run ahead of its last stored checkpoint.
///
/// After a crash, we do not know how far the process got. Purges must keep its records until the group has consumed
/// everything that it could have reached. Without this limit, that would be the whole log, and a group that lags and
/// restarts often could never purge.
const MAX_LEAD: u64 = 1_000_000;

/// Returns whether the stored checkpoint would keep purges from deleting the record for `position` if we crashed now.
///
/// A delivery must not be processed until this is true. We could commit the message and crash before the ack, a purge
/// could delete its record, and the redelivery would then run the message a second time.
pub(crate) fn is_purge_protected(checkpoint: &Checkpoint, position: u64) -> bool {
    checkpoint.is_open && !checkpoint.is_released && position < lead_limit(checkpoint)
}

/// Returns the earliest time at which a message at or above the checkpoint's `next` position can have been processed.
/// If a purge has deleted records written since then, such a message may lack a record although it was processed.
pub(crate) fn records_needed_since(checkpoint: &Checkpoint) -> SystemTime {
    let ahead = (checkpoint.unsurveyed.iter()).filter(|unsurveyed| checkpoint.next < unsurveyed.positions.end);
    ahead.fold(checkpoint.complete_at, |time, unsurveyed| time.min(unsurveyed.since))
}

/// Returns whether we must ask the broker where the log ends.
///
/// A checkpoint can make purges wait until the group has consumed a range of positions. If that range extends past the
/// end of the log, purges would wait for messages that do not exist. We need the end whenever the checkpoint has a
/// range beyond the [floor](crate::broker::LogProgress::floor), or is about to get one after a crash or an offset
/// reset.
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

/// Returns whether other clients have received messages beyond both the checkpoint and the
/// [floor](crate::broker::LogProgress::floor). This can happen even if the checkpoint shows a clean shutdown: one
/// process stops, and another then receives deliveries and crashes.
fn has_later_deliveries(observation: &PartitionObservation<'_>, checkpoint: &Checkpoint) -> bool {
    observation.other_clients_until() > checkpoint.next.max(observation.progress.floor)
}

impl Ledger {
    /// Records that the log currently ends at `end`. If purges are waiting for the group to consume up to some later
    /// position, they now wait only until it reaches `end`.
    pub(crate) fn on_log_end_seen(&mut self, end: u64) {
        self.event("log ends", |this| this.limit_unsurveyed(end));
    }

    /// After a crash or a rewind, the broker redelivers messages that may already have been processed. Only their
    /// records prevent a second run, so this makes purges keep those records until the group has consumed the messages
    /// again.
    ///
    /// - `log_end`: the end of the log, if known.
    /// - `kept_since`: all records written since this time still exist. `None` if unknown.
    pub(super) fn protect_hidden_gap(
        &mut self,
        observation: &PartitionObservation<'_>,
        log_end: Option<u64>,
        kept_since: Option<SystemTime>,
    ) {
        let row = &mut self.row;
        if may_have_hidden_gap(observation, row) {
            // Choose the time from which purges must keep records. That is normally `complete_at`, the time up to which
            // the checkpoint is current. But after a clean shutdown (`!is_open`), the checkpoint needs no records, and
            // purges are free to delete newer ones. In that case, start at the oldest record that is known to remain.
            let deleted_until = kept_since.unwrap_or(observation.now);
            let since = match row.complete_at {
                complete_at if row.is_open => complete_at,
                complete_at => complete_at.max(deleted_until),
            };
            if has_later_deliveries(observation, row) && row.complete_at < deleted_until {
                row.passed.end = row.passed.end.max(observation.other_clients_until());
            }
            // Estimate how far messages may already have been processed. Our consumers stay within `MAX_LEAD` of the
            // checkpoint. But if something else has moved the subscription's offset, it may have been a consumer that
            // keeps no checkpoints and has no such limit. We then assume the whole rest of the log.
            let end = if observation.has_moved(row) {
                u64::MAX
            } else {
                lead_limit(row).max(observation.dispatched_until().saturating_add(MAX_LEAD))
            };
            let start = row.next.min(row.recognized_until().max(observation.progress.floor));
            row.add_unsurveyed(start..end.min(log_end.unwrap_or(end)), since);
        }
        self.limit_unsurveyed(log_end.unwrap_or(u64::MAX));
        self.extend_doubt_if_purged(observation.progress.floor, kept_since);
    }

    /// Handles a purge that may have deleted records too early, before we had looked them up for the `unsurveyed`
    /// positions.
    ///
    /// A message at such a position may now have no record although it was processed. We mark the positions as
    /// [in doubt](super::ReplayStatus::InDoubt). That would also affect the backlog of a consumer that merely lags by
    /// more than the retention, so it takes a replay or an outdated checkpoint.
    pub(super) fn extend_doubt_if_purged(&mut self, floor: u64, kept_since: Option<SystemTime>) {
        let row = &mut self.row;
        let is_purged = |time| kept_since.is_none_or(|kept| time < kept);
        let may_repeat = floor < row.passed.end || is_purged(row.complete_at);
        if let Some(unsurveyed) = (row.unsurveyed.as_ref()).filter(|left| may_repeat && is_purged(left.since)) {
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
