//! Handles a deployment that changes the *id source*, the rule by which the consumer derives message ids.
//!
//! A process cannot find records that were written under different ids, so their messages look lost and would run
//! again. To detect the change, we look up a sample message that the checkpoint stores (an anchor), and find the same
//! position and publish time with a different id. That is enough to forbid reprocessing. It never justifies skipping a
//! message, because a different log can have the same timestamps.

use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::observation::{PartitionKind, PartitionObservation};
use super::origin::{explained_until, is_archive_of, is_id_change_archive};
use super::report::{Reason, Report, Warning};
use super::row::{Ledger, rule_out_reruns};
use super::window::LIVENESS_INTERVAL;

/// For this long after a deployment changes how message ids are derived, error reports name that change as the likely
/// cause of missing records.
const LIKELY_CAUSE_PERIOD: Duration = Duration::from_secs(60);

/// A running process notices within this time that another one has changed the checkpoint: one poll interval, plus
/// request latency.
const MAX_DETECTION_DELAY: Duration = Duration::from_millis(1_500);

/// The most recent change in how consumers derive message ids, as seen in one partition. The first process to notice a
/// change saves a copy of the old checkpoint, and we read these details from that copy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdChange {
    pub(crate) noticed_at: SystemTime,
    delivered_until: u64,
    /// The log was replaced after the message ids changed, so `delivered_until` refers to a log that no longer exists.
    is_from_former_log: bool,
}

impl IdChange {
    pub(crate) fn latest(subscription: &str, stored: &[Checkpoint]) -> Option<Self> {
        let archives = stored.iter().filter(|row| is_archive_of(subscription, row));
        let changes = archives.clone().filter(|row| is_id_change_archive(row));
        let last_archived_at = archives.map(|row| row.written_at).max()?;
        changes.max_by_key(|row| row.written_at).map(|row| Self {
            noticed_at: row.written_at,
            delivered_until: row.reached,
            is_from_former_log: row.written_at < last_archived_at,
        })
    }

    /// Returns whether the given process may still derive message ids the old way. That is the case if it shares the
    /// partition, and its last heartbeat in the checkpoint predates the change.
    pub(crate) fn is_waiting_for(self, row: &Checkpoint, process_id: u64) -> bool {
        (row.evidence.sharers.get(&process_id)).is_some_and(|time| *time < self.noticed_at)
    }

    /// Rewrites a report of missing records to blame this change in how message ids are derived. Applies only if the
    /// messages are close to the change, and the report has no better explanation than an offset reset or a missing
    /// checkpoint.
    pub(crate) fn set_report_reason(self, report: &mut Report) {
        let Report::Unchecked(unchecked) = report else { return };
        let is_near_change =
            unchecked.position < self.delivered_until || unchecked.since < self.noticed_at + LIKELY_CAUSE_PERIOD;
        if is_near_change
            && !self.is_from_former_log
            && matches!(unchecked.reason, Reason::Moved | Reason::NoCheckpoint)
        {
            unchecked.reason = Reason::OtherIds;
        }
    }
}

/// Returns the time until which a process that derives message ids differently may have received messages that the
/// checkpoint does not show. We cannot find their records, so they look lost, but we must not reprocess them.
///
/// Such a process keeps accepting deliveries until its next poll. A recent change of ids always counts, until the
/// process has had time to update the checkpoint. We cannot rely on the checkpoint's list of running processes, which a
/// failover may have rolled back.
///
/// An older change counts only on a Kafka-style partition whose previous owner had not stopped cleanly. That owner may
/// have finished messages above the committed offset. When processes share a partition, `reread_from` already excludes
/// such messages.
pub(crate) fn mixed_ids_until(
    observation: &PartitionObservation<'_>,
    subscription: &str,
    stored: &[Checkpoint],
) -> Option<SystemTime> {
    stored
        .iter()
        .filter(|row| is_archive_of(subscription, row) && is_id_change_archive(row))
        .filter(|row| {
            observation.now < row.written_at + LIVENESS_INTERVAL
                || (observation.kind == PartitionKind::Owned && row.is_open)
        })
        .map(|row| row.written_at + MAX_DETECTION_DELAY)
        .max()
}

/// What a process finds in the log when it derives message ids differently from the process that wrote the checkpoint.
#[derive(Clone, Copy)]
pub(crate) struct OtherIds<'c> {
    /// One of the checkpoint's sample messages, with the id that this process derives for it.
    pub(crate) anchor: Anchor,
    /// A saved copy of an earlier checkpoint that matches more of the log than the current one, as after rolling back
    /// to the previous way of deriving ids.
    pub(crate) archive: Option<&'c Checkpoint>,
    /// The newest sample message that matches the log, including its id. It comes from `archive` if that is set, and
    /// otherwise from the current checkpoint.
    pub(crate) confirmed: Option<Anchor>,
    pub(crate) log_end: u64,
}

impl Ledger {
    /// Takes over a checkpoint from a process that derived message ids differently. We cannot find that process's
    /// records, so its acked messages would look lost and run again. To prevent that, we restart the checkpoint at the
    /// subscription's current position.
    pub(crate) fn on_ids_changed(&mut self, observation: &PartitionObservation<'_>, found: OtherIds<'_>) {
        self.event("ids changed", |this| {
            let explained_until = explained_until(&this.row).min(found.anchor.position + 1);
            if let Some(archive) = found.archive {
                let replaced = this.resume_from_archive(archive);
                this.row.passed.end = this.row.passed.end.max(replaced.passed.end);
                this.row.evidence.sharers = replaced.evidence.sharers;
            }
            this.restart_in_new_log(observation, found.confirmed, found.log_end);
            this.set_unexplained(explained_until..observation.exclusive_from(), false);
            // Store a sample message under the id that we derive. Processes that still derive the old ids then see a
            // mismatch when they verify the log, and notice the change too.
            this.add_anchors(&[found.anchor]);
            this.rejoin_sharers(observation);
            this.reports.push(Report::Warning(Warning::IdsChanged));
        });
    }

    /// After a change in how message ids are derived, records that this process uses the same ids as the checkpoint.
    ///
    /// A process with the old ids keeps acking until its next poll or until it crashes, and its messages would look
    /// lost to us. We therefore forbid reprocessing until every process that shares the partition has written a new
    /// heartbeat or timed out.
    pub(crate) fn on_ids_confirmed(&mut self, observation: &PartitionObservation<'_>, change: IdChange) {
        self.event("ids confirmed", |this| {
            if change.is_waiting_for(&this.row, observation.process_id) {
                this.rejoin_sharers(observation);
            }
            let mut sharers = this.row.evidence.sharers.keys();
            if sharers.any(|process_id| change.is_waiting_for(&this.row, *process_id)) {
                rule_out_reruns(&mut this.row, observation);
            }
        });
    }

    /// Forces a new heartbeat, which shows the other processes that we have seen the change of message ids. We remove
    /// our entry here, and `follow_acks` adds it back with the current time.
    fn rejoin_sharers(&mut self, observation: &PartitionObservation<'_>) {
        self.row.evidence.sharers.remove(&observation.process_id);
    }
}
