//! Creates a subscription's first checkpoint, archives a checkpoint when its log is replaced, and resumes from the
//! archive if that log comes back.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;

use super::observation::PartitionObservation;
use super::report::{Report, Warning};
use super::row::{Ledger, rule_out_reruns};

/// How many archived checkpoints a subscription keeps per partition, for each [`ArchiveReason`].
const MAX_ARCHIVES: usize = 3;

const ARCHIVE_MARKER: &str = " (former log ";

/// Why a checkpoint was archived. The reason is stored as a suffix of the archive's subscription name.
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

/// Returns whether `row` is a checkpoint that was archived because a process with a different id source took over.
pub(super) fn is_id_change_archive(row: &Checkpoint) -> bool {
    row.subscription.ends_with(ArchiveReason::IdsChanged.suffix())
}

/// Why a partition may have no checkpoint, although the broker has acks in it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AbsenceReason {
    /// Either this is the first start with checkpoints, or the database was restored to a time before it. We cannot
    /// tell which.
    Unknown,
    /// An operator reset the checkpoints when the group had reached at most this position. Earlier messages must not be
    /// surveyed.
    Reset(u64),
    /// An operator reset the checkpoints while this process was using one. The new checkpoint starts at the current ack
    /// floor, and earlier messages are not surveyed.
    ResetWhileRunning,
    /// The broker's acks from `position` on carry this database's name. Those acks required a checkpoint, so a restore
    /// must have lost it.
    Lost { position: u64, delivered_after: SystemTime },
}

/// Returns the subscription name under which an archived checkpoint is stored, such as `billing (former log 1)`.
///
/// An archive is an ordinary checkpoint row. Version 0.1.3, which knows nothing of archives, therefore sees it as
/// another subscription's checkpoint, and a reset deletes it along with the others.
fn archive_name(subscription: &str, number: usize, reason: ArchiveReason) -> String {
    format!("{subscription}{ARCHIVE_MARKER}{number}{}", reason.suffix())
}

pub(crate) fn is_archive_of(subscription: &str, row: &Checkpoint) -> bool {
    (row.subscription.strip_prefix(subscription)).is_some_and(|rest| rest.starts_with(ARCHIVE_MARKER))
}

/// Returns the position below which every lost commit has been repaired or reported. This is `next`, unless a survey
/// has yet to check earlier positions for lost records.
pub(super) fn explained_until(row: &Checkpoint) -> u64 {
    let unexplained = row.evidence.unexplained.as_ref();
    unexplained.map_or(row.next, |unexplained| row.next.min(unexplained.positions.start))
}

impl Ledger {
    /// Creates a subscription's first checkpoint for a partition. `others` are the partition's existing checkpoints.
    /// The new one inherits finished positions from them, so that a renamed subscription still skips a replay.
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
        // Inherit from a single predecessor, because a checkpoint's anchors confirm only its own coverage. Prefer one
        // with the same filter, and then the most recently written.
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
            // Start closed, because an open checkpoint would be taken for one that a crashed consumer left behind.
            row.is_open = false;
            row.since = progress.since;
            row.sharding = sharding;
            row.tenure.clone_from(&progress.tenure);
            row.filter.clone_from(&progress.filter);
            let start = match absence {
                AbsenceReason::Reset(position) => position.min(progress.floor),
                AbsenceReason::ResetWhileRunning => progress.floor,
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
            // Also check the positions after the predecessor's checkpoint. A restore may have lost that subscription's
            // last commits and rolled its checkpoint back with them.
            let from = predecessor.map_or(own_from, |predecessor| own_from.min(explained_until(predecessor)));
            row.add_unsurveyed(start.min(from)..row.next, observation.now);
            let end = row.next.min(observation.exclusive_from());
            // Missing records can be blamed on a purge only if the group ran here before it had checkpoints. Acks that
            // carry an unknown database name came from a consumer with checkpoints, so they rule that history out.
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
        // Inherit nothing above the newest anchor, because we could not detect a truncation of the log there.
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

    /// Records that the messages below `end` may be mirrored from another log that the group has already consumed. They
    /// may be acked as duplicates of arbitrarily old records, so a missing record does not prove a lost commit.
    pub(crate) fn mark_possible_mirror(&mut self, end: u64) {
        self.event("may be a mirror", |this| this.row.evidence.replayed_until = end);
    }

    /// Returns an archive of this checkpoint, to be stored in case its log or id source comes back. If all archive
    /// names are taken, the result reuses the name of the oldest of `archives`, but never that of `in_use`.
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
            // If an earlier attempt already archived this checkpoint, overwrite that archive instead of evicting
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

    /// Resumes from an [archived](Self::to_archive) checkpoint whose log has come back, as when a broker that started
    /// with an empty disk gets its old disk back.
    pub(crate) fn on_former_log_returned(&mut self, observation: &PartitionObservation<'_>, archive: &Checkpoint) {
        self.event("returned", |this| {
            this.resume_from_archive(archive);
            if is_id_change_archive(archive) {
                rule_out_reruns(&mut this.row, observation);
            }
            this.reports.push(Report::Warning(Warning::FormerLogReturned));
        });
    }

    /// Replaces the current checkpoint with `archive`, under the current subscription name, and returns the replaced
    /// checkpoint.
    pub(super) fn resume_from_archive(&mut self, archive: &Checkpoint) -> Checkpoint {
        let replaced = std::mem::replace(&mut self.row, archive.clone());
        self.row.subscription.clone_from(&replaced.subscription);
        self.row.renew_generation();
        replaced
    }
}
