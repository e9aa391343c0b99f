//! Where a checkpoint comes from: it is the first of its subscription, or that of a log which has returned.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;

use super::observation::PartitionObservation;
use super::report::{Report, Warning};
use super::row::{Ledger, rule_out_reruns};

/// A subscription keeps the checkpoints of so many former logs of a partition.
const MAX_ARCHIVES: usize = 3;

const ARCHIVE_MARKER: &str = " (former log ";

/// Why a copy of a checkpoint is kept. The end of its name says that.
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

/// Returns whether a checkpoint was shelved by a process with another source of ids.
pub(super) fn is_id_change_archive(row: &Checkpoint) -> bool {
    row.subscription.ends_with(ArchiveReason::IdsChanged.suffix())
}

/// Why a partition may have no checkpoint, although the broker has acks in it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AbsenceReason {
    /// A first start looks like a restore from before it.
    Unknown,
    /// An operator has deleted it at this position, and wants no survey of earlier messages.
    Reset(u64),
    /// The same, while this process had the checkpoint. So it begins where the subscription is now.
    ResetWhileRunning,
    /// The broker says that this database's consumers have acknowledged messages, so a restore has lost their checkpoint.
    Lost { position: u64, delivered_after: SystemTime },
}

/// Returns the name under which a subscription keeps the checkpoint of a former log. It is also such a name for the consumers
/// of 0.1.3, and for resets.
fn archive_name(subscription: &str, number: usize, reason: ArchiveReason) -> String {
    format!("{subscription}{ARCHIVE_MARKER}{number}{}", reason.suffix())
}

pub(crate) fn is_archive_of(subscription: &str, row: &Checkpoint) -> bool {
    (row.subscription.strip_prefix(subscription)).is_some_and(|rest| rest.starts_with(ARCHIVE_MARKER))
}

/// Returns the position below which a checkpoint has lost nothing that was not repaired or reported.
pub(super) fn explained_until(row: &Checkpoint) -> u64 {
    let unexplained = row.evidence.unexplained.as_ref();
    unexplained.map_or(row.next, |unexplained| row.next.min(unexplained.positions.start))
}

impl Ledger {
    /// Creates a checkpoint that has what the `others` of its partition have finished.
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
        // The anchors of one vouch only for that.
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
            // No consumer has left it open.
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
            // A restore can have lost the last messages of an earlier subscription, together with the checkpoint that had them.
            let from = predecessor.map_or(own_from, |predecessor| own_from.min(explained_until(predecessor)));
            row.add_unsurveyed(start.min(from)..row.next, observation.now);
            let end = row.next.min(observation.exclusive_from());
            // Acks with an unknown name are from consumers with checkpoints, so they are not those of an older version here.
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
        // A truncation just after the anchor would go unnoticed.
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

    /// The messages below `end` may be copies from another log, so their acks may rest on records of any age.
    pub(crate) fn mark_possible_mirror(&mut self, end: u64) {
        self.event("may be a mirror", |this| this.row.evidence.replayed_until = end);
    }

    /// Returns the copy that waits for the return of this checkpoint's log. It replaces the oldest of the `archives` ones if
    /// necessary, but not the one that is `in_use`.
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
            // An earlier attempt may have shelved it already.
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

    /// The log of a [shelved](Self::to_archive) checkpoint has returned.
    pub(crate) fn on_former_log_returned(&mut self, observation: &PartitionObservation<'_>, archive: &Checkpoint) {
        self.event("returned", |this| {
            this.resume_from_archive(archive);
            if is_id_change_archive(archive) {
                rule_out_reruns(&mut this.row, observation);
            }
            this.reports.push(Report::Warning(Warning::FormerLogReturned));
        });
    }

    /// Returns the checkpoint that `archive` replaces.
    pub(super) fn resume_from_archive(&mut self, archive: &Checkpoint) -> Checkpoint {
        let replaced = std::mem::replace(&mut self.row, archive.clone());
        self.row.subscription.clone_from(&replaced.subscription);
        self.row.renew_generation();
        replaced
    }
}
