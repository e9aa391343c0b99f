//! Handles a deployment that changes the [id source](crate::IdSource), and so the ids of the messages.
//!
//! Records are looked up by message id. After the change, we cannot find the older records, so their messages look lost
//! and would run again.
//!
//! To detect the change, we reread an [anchor](Anchor) from the log. If only its id differs, we assume that the id
//! source has changed, and do not reprocess the older messages.
//!
//! We never skip a delivery on this evidence, because a different log could have the same publish times.

use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::observation::{PartitionKind, PartitionObservation};
use super::origin::{explained_until, is_archive_of, is_id_change_archive};
use super::report::{Reason, Report, Warning};
use super::row::{Ledger, rule_out_reruns};
use super::window::LIVENESS_INTERVAL;

/// For this long after the [id source](crate::IdSource) changes, error reports name that change as the likely cause of
/// missing records.
const LIKELY_CAUSE_PERIOD: Duration = Duration::from_secs(60);

/// A running process notices within this time that another one has changed the checkpoint: one poll interval, plus
/// request latency.
const MAX_DETECTION_DELAY: Duration = Duration::from_millis(1_500);

/// The most recent change of the [id source](crate::IdSource), as seen in one partition. The first process to notice a
/// change [archives](Ledger::to_archive) the old checkpoint, and we read these details from that archive.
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

    /// Returns whether the change is so recent that a running process with the old ids may not have updated the
    /// checkpoint since. Until then, the checkpoint cannot show whether such a process exists.
    ///
    /// Returns `false` if the store's clock has jumped back, so that callers never wait for it to catch up.
    pub(crate) fn is_recent(self, now: SystemTime) -> bool {
        (self.noticed_at..self.noticed_at + LIVENESS_INTERVAL).contains(&now)
    }

    /// Returns whether the given process may still derive message ids the old way.
    ///
    /// Processes that share a partition write heartbeats to its checkpoint (`sharers`). A process whose last heartbeat
    /// predates the change of ids may not have noticed the change yet.
    pub(crate) fn is_waiting_for(self, row: &Checkpoint, process_id: u64) -> bool {
        (row.evidence.sharers.get(&process_id)).is_some_and(|time| *time < self.noticed_at)
    }

    /// Edits an error report about acked messages without a record, so that it names the change of message ids as the
    /// likely cause. Both of these must hold:
    ///
    /// - The messages may have been delivered before the change or shortly after it.
    /// - The report currently blames an offset reset or a missing checkpoint. Any other reason is kept.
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

/// Returns the time until which a process may have kept using the old [id source](crate::IdSource), or `None` if no
/// change of the id source matters here.
///
/// A process notices such a change only at its next poll. Until that poll, it writes records under the old ids, where
/// we cannot find them. Messages delivered before the returned time may therefore look lost, but must not be
/// reprocessed.
pub(crate) fn mixed_ids_until(
    observation: &PartitionObservation<'_>,
    subscription: &str,
    stored: &[Checkpoint],
) -> Option<SystemTime> {
    stored
        .iter()
        .filter(|row| is_archive_of(subscription, row) && is_id_change_archive(row))
        // A recent change always matters, because a process with the old ids may not have updated the checkpoint yet.
        // The checkpoint's list of running processes cannot rule that out, since a failover may have rolled the list
        // back.
        //
        // An older change matters only if the partition has one owner at a time (Kafka), and the owner had not stopped
        // cleanly. That owner may have processed messages beyond the floor. On a shared partition, we have already
        // forbidden reprocessing such messages by raising `reread_from`.
        .filter(|row| {
            observation.now < row.written_at + LIVENESS_INTERVAL
                || (observation.kind == PartitionKind::Owned && row.is_open)
        })
        .map(|row| row.written_at + MAX_DETECTION_DELAY)
        .max()
}

/// The evidence that this process derives message ids differently from the process that wrote the checkpoint.
#[derive(Clone, Copy)]
pub(crate) struct OtherIds<'c> {
    /// The message that revealed the change: the checkpoint stores one id for it, and we derive another. This value
    /// holds our id.
    pub(crate) anchor: Anchor,
    /// An archived checkpoint to resume from, if one fits the log better than the current checkpoint. For example,
    /// after a deployment is rolled back, the checkpoint from before that deployment has the right message ids again.
    pub(crate) archive: Option<&'c Checkpoint>,
    /// The newest anchor that we found unchanged in the log, with the same id. If `archive` is set, this is an anchor
    /// of that checkpoint instead of the current one.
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
            // Store an anchor with the id that we derive. A process that still uses the old id source will reread that
            // message, derive a different id, and notice the change too.
            this.add_anchors(&[found.anchor]);
            this.rejoin_sharers(observation);
            this.reports.push(Report::Warning(Warning::IdsChanged));
        });
    }

    /// Handles the period after a change of the [id source](crate::IdSource). Call this once this process is known to
    /// use the new ids.
    ///
    /// Other processes on the partition may still be writing records under the old ids. We cannot find those records,
    /// so their messages would look lost. We therefore forbid reprocessing until each process has either timed out, or
    /// shown with a new heartbeat that it has seen the change.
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

    /// Tells the other processes that we have seen the change of message ids, by renewing our heartbeat.
    ///
    /// `sharers` maps each process to the time of its last heartbeat. Removing our entry makes `follow_acks` insert it
    /// again with the current time.
    fn rejoin_sharers(&mut self, observation: &PartitionObservation<'_>) {
        self.row.evidence.sharers.remove(&observation.process_id);
    }
}
