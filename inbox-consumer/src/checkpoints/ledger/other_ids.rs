//! Handles a deployment that changes the *id source*, the rule by which the consumer derives message ids.
//!
//! A process cannot find records that were written under different ids, so their messages look lost and would run
//! again. We detect the change by a message that has an anchor's position and publish time but a different id. That
//! evidence is enough to forbid reruns. It never justifies a skip, because a different log can have the same
//! timestamps.

use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::observation::{PartitionKind, PartitionObservation};
use super::origin::{explained_until, is_archive_of, is_id_change_archive};
use super::report::{Reason, Report, Warning};
use super::row::{Ledger, rule_out_reruns};
use super::window::LIVENESS_INTERVAL;

/// For this long after a change of the id source, error reports name that change as the likely cause of missing
/// records.
const LIKELY_CAUSE_PERIOD: Duration = Duration::from_secs(60);

/// A running process notices within this time that another one has changed the checkpoint: one poll interval, plus
/// request latency.
const MAX_DETECTION_DELAY: Duration = Duration::from_millis(1_500);

/// The most recent change of the id source in a partition. It is derived from the checkpoint that the first process to
/// notice the change archived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdChange {
    pub(crate) noticed_at: SystemTime,
    delivered_until: u64,
    /// The log was replaced after the id change, so `delivered_until` refers to a log that no longer exists.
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

    /// Returns whether the given process shares the partition and has not checked in since the id change was noticed.
    /// That process may still be using the previous id source.
    pub(crate) fn is_waiting_for(self, row: &Checkpoint, process_id: u64) -> bool {
        (row.evidence.sharers.get(&process_id)).is_some_and(|time| *time < self.noticed_at)
    }

    /// Rewrites a report of missing records to blame this id change, if the messages are close to the change and the
    /// report's own reason is only a moved subscription or a missing checkpoint.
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

/// Returns the time until which a process with a different id source may have received messages that the checkpoint
/// does not show. Their records are under other ids, so we must not rerun them.
///
/// That process keeps accepting deliveries until its next poll. After a failover, the checkpoint may not list it as
/// running, so every recent id change counts until the process has had time to update the checkpoint itself.
///
/// An older change counts only for an owned (Kafka-style) partition whose checkpoint was open, because the previous
/// owner may have finished messages above the ack floor. On a shared subscription, `reread_from` already excludes such
/// messages.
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

/// What a process finds in the log when its id source differs from the one that the checkpoint was written with.
#[derive(Clone, Copy)]
pub(crate) struct OtherIds<'c> {
    /// The message of one of the checkpoint's anchors, with this process's id.
    pub(crate) anchor: Anchor,
    /// An archived checkpoint that matches more of the log than the current one, as after rolling back to the previous
    /// id source.
    pub(crate) archive: Option<&'c Checkpoint>,
    /// The newest anchor that the log confirms. It belongs to `archive` if that is set, and otherwise to the current
    /// checkpoint.
    pub(crate) confirmed: Option<Anchor>,
    pub(crate) log_end: u64,
}

impl Ledger {
    /// Takes over a checkpoint that was written with a different id source. We cannot find the records behind it, so we
    /// restart it at the subscription's current position, leaving no gap whose messages would look lost and run again.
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
            // Store an anchor with our id, so that processes still on the previous id source see a mismatch and notice
            // the change too.
            this.add_anchors(&[found.anchor]);
            this.rejoin_sharers(observation);
            this.reports.push(Report::Warning(Warning::IdsChanged));
        });
    }

    /// Records that this process uses the checkpoint's id source after an id change. A process on the previous source
    /// keeps acking until its next poll or until it crashes, so we forbid reruns until every process that shares the
    /// partition has checked in or timed out.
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

    /// Removes this process from the checkpoint's list of sharers, so that `follow_acks` adds it back with the current
    /// time. That shows the other processes that we have seen the id change.
    fn rejoin_sharers(&mut self, observation: &PartitionObservation<'_>) {
        self.row.evidence.sharers.remove(&observation.process_id);
    }
}
