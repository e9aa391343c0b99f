//! The events of a change of the source of ids.
//!
//! A process cannot find the records of one with other ids, so that one's messages look lost. An anchor that differs
//! only in its id shows the change. That rules reruns out. It justifies no skip, because another log can have the same
//! times.

use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::observation::{PartitionKind, PartitionObservation};
use super::origin::{explained_until, is_archive_of, is_id_change_archive};
use super::report::{Reason, Report, Warning};
use super::row::{Ledger, rule_out_reruns};
use super::window::LIVENESS_INTERVAL;

/// For this long after a change, reports name it as the likely cause of missing records.
const LIKELY_CAUSE_PERIOD: Duration = Duration::from_secs(60);

/// A running process notices a changed checkpoint within this time: one round, plus its requests.
const MAX_DETECTION_DELAY: Duration = Duration::from_millis(1_500);

/// The last time that a process has found other ids in a partition's checkpoint. The copy that it has shelved shows
/// that.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdChange {
    pub(crate) noticed_at: SystemTime,
    delivered_until: u64,
    /// The log was replaced later, so today's positions are those of other messages.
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

    /// Returns whether a process shares the partition, and has not written the checkpoint since. It may have the other
    /// ids.
    pub(crate) fn is_waiting_for(self, row: &Checkpoint, process_id: u64) -> bool {
        (row.evidence.sharers.get(&process_id)).is_some_and(|time| *time < self.noticed_at)
    }

    /// Makes this change the reason of a report, if it is the likely one.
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

/// Returns the time until which a process with other ids may have received messages that the checkpoint does not show.
///
/// That process accepts deliveries until its next round. After a failover, the checkpoint may not list it as running, so
/// every recent change counts, until the process has had time to update the checkpoint itself.
///
/// An older change counts only for an owned partition whose checkpoint was open, because the former owner may have
/// finished messages beyond the floor. On a shared subscription, `reread_from` already excludes such messages.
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

/// What a process with other ids than a checkpoint's finds in the log.
#[derive(Clone, Copy)]
pub(crate) struct OtherIds<'c> {
    /// The message of one of the checkpoint's anchors, with this process's id.
    pub(crate) anchor: Anchor,
    /// A shelved checkpoint of which the log confirms more, as after a rollback.
    pub(crate) archive: Option<&'c Checkpoint>,
    /// The newest anchor that the log confirms, of that checkpoint if there is one.
    pub(crate) confirmed: Option<Anchor>,
    pub(crate) log_end: u64,
}

impl Ledger {
    /// The checkpoint is from a process with other ids. It begins again where the subscription is, so that no gap
    /// remains.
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
            // By this anchor, the processes with the other ids notice the change too.
            this.add_anchors(&[found.anchor]);
            this.rejoin_sharers(observation);
            this.reports.push(Report::Warning(Warning::IdsChanged));
        });
    }

    /// This process has the checkpoint's ids. One with other ids goes on acknowledging until its next round, or its
    /// crash.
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

    /// The event `follow_acks` then adds this process with the current time.
    fn rejoin_sharers(&mut self, observation: &PartitionObservation<'_>) {
        self.row.evidence.sharers.remove(&observation.process_id);
    }
}
