//! Creates a subscription's first checkpoint. Also [archives](Ledger::to_archive) a checkpoint, and resumes from an
//! archive.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;

use super::observation::PartitionObservation;
use super::report::{Report, Warning};
use super::row::{Ledger, rule_out_reruns};

/// How many [archives](Ledger::to_archive) a subscription keeps, per partition and [`ArchiveReason`].
const MAX_ARCHIVES: usize = 3;

const ARCHIVE_MARKER: &str = " (former log ";

/// Why we [archived](Ledger::to_archive) a checkpoint. The suffix of the archive's subscription name encodes this
/// reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArchiveReason {
    LogChanged,
    IdsChanged,
}

impl ArchiveReason {
    const fn suffix(self) -> &'static str {
        match self {
            Self::LogChanged => ")",
            Self::IdsChanged => ", other ids)",
        }
    }
}

/// Returns whether `row` was [archived](Ledger::to_archive) because a process with a different
/// [id source](crate::IdSource) took over.
pub(super) fn is_id_change_archive(row: &Checkpoint) -> bool {
    row.subscription.ends_with(ArchiveReason::IdsChanged.suffix())
}

/// Why a partition may have no checkpoint, although the broker has acks in it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AbsenceReason {
    /// Either this is the first start with checkpoints enabled, or the database was restored from a backup that
    /// predates the first checkpoint. We cannot tell which.
    Unknown,
    /// An operator deleted the checkpoints with a reset command. The group had reached at most this position by then.
    /// The new checkpoint ignores earlier messages, instead of scanning them to find out which were processed.
    Reset(u64),
    /// A checkpoint existed, but a database restore has lost it.
    ///
    /// Consumers tag their acks with their [database name](inbox_core::for_consumers::DatabaseName), and never ack
    /// before they have a checkpoint. The broker has acks with our tag from `position` on, so there must have been a
    /// checkpoint.
    Lost { position: u64, delivered_after: SystemTime },
}

/// Returns the subscription name under which we store an [archive](Ledger::to_archive), such as
/// `billing (former log 1)`.
fn archive_name(subscription: &str, number: usize, reason: ArchiveReason) -> String {
    format!("{subscription}{ARCHIVE_MARKER}{number}{}", reason.suffix())
}

pub(crate) fn is_archive_of(subscription: &str, row: &Checkpoint) -> bool {
    (row.subscription.strip_prefix(subscription)).is_some_and(|rest| rest.starts_with(ARCHIVE_MARKER))
}

/// Returns the position up to which acked messages have been checked for commits that the database lost.
///
/// This is normally the checkpoint's `next`. It is lower while the messages that were acked before the checkpoint
/// existed (`unexplained`) are still waiting for that check. For example, if a first checkpoint starts at 300 and the
/// [survey](crate::checkpoints::scan::Survey) has checked the earlier messages only up to 120, the result is 120.
pub(super) fn explained_until(row: &Checkpoint) -> u64 {
    let unexplained = row.evidence.unexplained.as_ref();
    unexplained.map_or(row.next, |unexplained| row.next.min(unexplained.positions.start))
}

impl Ledger {
    /// Creates a subscription's first checkpoint for a partition.
    ///
    /// `others` are the partition's existing checkpoints. We copy the list of finished messages from one of them, so
    /// that a subscription that was merely renamed does not process those messages again.
    pub(crate) fn initial(
        subscription: &str,
        observation: &PartitionObservation<'_>,
        sharding: Sharding,
        absence: AbsenceReason,
        others: &[Checkpoint],
    ) -> Self {
        let progress = observation.progress;
        let current = others
            .iter()
            .filter(|other| !other.subscription.contains(ARCHIVE_MARKER));
        // Choose one other subscription's checkpoint to copy finished positions from. Prefer one with our message
        // filter, and then the most recently written.
        //
        // We cannot merge several. They may describe different logs, as when the topic was recreated, and we can check
        // only one checkpoint's anchors against the current log.
        let predecessor = current
            .clone()
            .max_by_key(|other| (other.filter == progress.filter, other.written_at));
        let mut this = Self::new(Checkpoint::new(
            subscription,
            &*progress.partition,
            observation.dispatched_until(),
            observation.now,
        ));
        this.event("first", |this| {
            let row = &mut this.row;
            // Start as if a consumer had stopped cleanly. With `is_open` set, the new checkpoint would be mistaken for
            // one that a crashed consumer left behind.
            row.is_open = false;
            row.since = progress.since;
            row.sharding = sharding;
            row.tenure.clone_from(&progress.tenure);
            row.filter.clone_from(&progress.filter);
            let start = match absence {
                AbsenceReason::Reset(position) => position.min(progress.floor),
                AbsenceReason::Unknown | AbsenceReason::Lost { .. } => 0,
            };
            row.passed = start..progress.floor;
            if let AbsenceReason::Lost {
                position,
                delivered_after,
            } = absence
            {
                row.next = position;
                row.reread_from = position;
                row.complete_at = delivered_after;
                row.evidence.is_named = true;
            }
            let subscription_start = progress.since.max(progress.first_delivery).unwrap_or(0);
            let own_from = start.max(subscription_start);
            // Choose where to start checking acked messages for lost records. Suppose that the subscription that we
            // replace had reached 300, and a restore then took its records and its checkpoint back to 100. We start
            // consuming at 300, but must check from 100 to notice that loss.
            let from = predecessor.map_or(own_from, |predecessor| own_from.min(explained_until(predecessor)));
            row.add_unsurveyed(start.min(from)..row.next, observation.now);
            let end = row.next.min(observation.exclusive_from());
            // If the group ran without checkpoints until now, it may have processed these messages and purged their
            // records. Missing records are then no proof of a loss. That excuse does not apply if the group already
            // used checkpoints, which shows in either of two ways:
            // - The partition has another checkpoint.
            // - The broker has acks tagged with another database's id. Only consumers with checkpoints tag their acks.
            let may_be_purged = others.is_empty() && progress.foreign_until == 0;
            this.set_unexplained(from..end, may_be_purged);
            if let Some(predecessor) = predecessor {
                this.inherit(predecessor);
            }
            for other in current {
                this.row.doubt_what_was_passed(other);
            }
        });
        this
    }

    fn inherit(&mut self, predecessor: &Checkpoint) {
        let (row, inherited) = (&mut self.row, predecessor.clone());
        let filter = std::mem::replace(&mut row.filter, inherited.filter);
        row.finished = inherited.finished;
        row.former = inherited.former;
        row.sealed_at = inherited.sealed_at;
        row.anchor = inherited.anchor;
        row.checked_anchor = inherited.checked_anchor;
        row.evidence.earlier_anchors = inherited.evidence.earlier_anchors;
        // We would not notice a truncation of the log above the anchor, and we would skip the new messages that reuse
        // those positions. Keep finished positions only up to the anchor.
        row.finished.truncate(row.recognized_until());
        row.left_out = inherited.left_out;
        row.accountable_from = inherited.accountable_from;
        row.shards_since = inherited.shards_since;
        row.disputed = inherited.disputed;
        row.disputed_epoch = inherited.disputed_epoch;
        row.change_filter(&filter);
        for former in &mut row.former {
            former.is_complete = false;
        }
    }

    /// Records that the messages below `end` may be copies from another log that the group has already consumed.
    ///
    /// We ack such a copy as a duplicate, because the original's old record exists. A purge may then delete that
    /// record, which leaves an acked message without one. This mark keeps us from mistaking that for a lost commit and
    /// running the message again.
    pub(crate) fn mark_possible_mirror(&mut self, end: u64) {
        self.event("may be a mirror", |this| this.row.evidence.replayed_until = end);
    }

    /// Returns an *archive*: a copy of this checkpoint, stored under a modified subscription name.
    ///
    /// A checkpoint has to start over when the broker's log is replaced or the [id source](crate::IdSource) changes. If
    /// the old log comes back or the change is rolled back, we resume from the archive.
    ///
    /// There are [`MAX_ARCHIVES`] slots for each `reason`. If all are full, the new archive overwrites the oldest.
    ///
    /// - `archives`: the archives that are already stored.
    /// - `in_use`: an archive that we are about to resume from, which must not be overwritten.
    pub(crate) fn to_archive(
        &self,
        observation: &PartitionObservation<'_>,
        reason: ArchiveReason,
        archives: &[&Checkpoint],
        in_use: Option<&Checkpoint>,
    ) -> Checkpoint {
        let names = (1..=MAX_ARCHIVES).map(|number| archive_name(&self.row.subscription, number, reason));
        let available = names.filter(|name| in_use.is_none_or(|archive| archive.subscription != *name));
        let name = available.min_by_key(|name| {
            let occupant = archives.iter().find(|archive| archive.subscription == *name);
            // If an earlier attempt already saved a copy of this checkpoint, overwrite that copy instead of evicting
            // another.
            let is_own = occupant.is_some_and(|archive| archive.generation == self.row.generation);
            (!is_own, occupant.map(|archive| archive.written_at))
        });
        let mut copy = self.row.clone();
        copy.subscription = name.unwrap_or_default();
        copy.is_released = true;
        copy.written_at = observation.now;
        if reason == ArchiveReason::IdsChanged {
            rule_out_reruns(&mut copy, observation);
        }
        copy
    }

    /// Resumes from the [archive](Self::to_archive) that we saved when its log was replaced, because that log is back.
    /// For example, a broker started with an empty disk and now has its old disk again.
    pub(crate) fn on_former_log_returned(&mut self, observation: &PartitionObservation<'_>, archive: &Checkpoint) {
        self.event("returned", |this| {
            this.resume_from_archive(archive);
            if is_id_change_archive(archive) {
                rule_out_reruns(&mut this.row, observation);
            }
            this.reports.push(Report::Warning(Warning::FormerLogReturned));
        });
    }

    /// Replaces the current checkpoint with `archive`, but keeps the current subscription name. Returns the replaced
    /// checkpoint.
    pub(super) fn resume_from_archive(&mut self, archive: &Checkpoint) -> Checkpoint {
        let replaced = std::mem::replace(&mut self.row, archive.clone());
        self.row.subscription.clone_from(&replaced.subscription);
        self.row.renew_generation();
        replaced
    }
}
