//! Where a checkpoint comes from: it is the first of its subscription, or that of a log which has returned.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;

use super::look::Look;
use super::report::{Change, Report};
use super::row::{Ledger, rule_out_reruns};

/// A subscription keeps the checkpoints of so many former logs of a partition.
const FORMER_LOGS: usize = 3;

const FORMER_LOG: &str = " (former log ";

/// Why a copy of a checkpoint is kept. The end of its name says that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Former {
    Log,
    Ids,
}

impl Former {
    const fn ending(self) -> &'static str {
        match self {
            Self::Log => ")",
            Self::Ids => ", other ids)",
        }
    }
}

/// Returns whether a checkpoint was shelved by a process with another source of ids.
pub(super) fn has_former_ids(row: &Checkpoint) -> bool {
    row.subscription.ends_with(Former::Ids.ending())
}

/// Why a partition may have no checkpoint, although the broker has acks in it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Absence {
    /// A first start looks like a restore from before it.
    Unknown,
    /// An operator has deleted it at this position, and wants no survey of earlier messages.
    Reset(u64),
    /// The same, while this process had the checkpoint. So it begins where the subscription is now.
    ResetMeanwhile,
    /// The broker says that this database's consumers have acknowledged messages, so a restore has lost their checkpoint.
    Lost { position: u64, delivered_after: SystemTime },
}

/// Returns the name under which a subscription keeps the checkpoint of a former log. It is also such a name for the consumers
/// of 0.1.3, and for resets.
fn former_name(subscription: &str, number: usize, why: Former) -> String {
    format!("{subscription}{FORMER_LOG}{number}{}", why.ending())
}

pub(crate) fn is_former_of(subscription: &str, row: &Checkpoint) -> bool {
    (row.subscription.strip_prefix(subscription)).is_some_and(|rest| rest.starts_with(FORMER_LOG))
}

/// Returns the position below which a checkpoint has lost nothing that was not repaired or reported.
pub(super) fn explained_until(row: &Checkpoint) -> u64 {
    let unexplained = row.evidence.unexplained.as_ref();
    unexplained.map_or(row.next, |left| row.next.min(left.positions.start))
}

impl Ledger {
    /// Creates a checkpoint that has what the `others` of its partition have finished.
    pub(crate) fn first(
        subscription: &str,
        look: &Look<'_>,
        sharding: Sharding,
        absence: Absence,
        others: &[Checkpoint],
    ) -> Self {
        let progress = look.progress;
        let current = others.iter().filter(|other| !other.subscription.contains(FORMER_LOG));
        // The anchors of one vouch only for that.
        let predecessor = current
            .clone()
            .max_by_key(|other| (other.filter == progress.filter, other.written_at));
        let mut this = Self::new(Checkpoint::new(
            subscription,
            &*progress.partition,
            look.reach(),
            look.now,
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
                Absence::Reset(position) => position.min(progress.floor),
                Absence::ResetMeanwhile => progress.floor,
                Absence::Unknown | Absence::Lost { .. } => 0,
            };
            row.passed = start..progress.floor;
            if let Absence::Lost {
                position,
                delivered_after,
            } = absence
            {
                row.next = position;
                row.reread_from = position;
                row.complete_at = delivered_after;
                row.evidence.is_named = true;
            }
            let began_at = progress.since.max(progress.first_delivery).unwrap_or(0);
            let own_from = start.max(began_at);
            // A restore can have lost the last messages of an earlier subscription, together with the checkpoint that had them.
            let from = predecessor.map_or(own_from, |earlier| own_from.min(explained_until(earlier)));
            row.add_unsurveyed(start.min(from)..row.next, look.now);
            let end = row.next.min(look.frontier());
            // Acks with an unknown name are from consumers with checkpoints, so they are not those of an older version here.
            let may_be_purged = others.is_empty() && progress.foreign_until == 0;
            this.leave_unexplained(from..end, may_be_purged);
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
        let (row, earlier) = (&mut self.row, predecessor.clone());
        let filter = std::mem::replace(&mut row.filter, earlier.filter);
        row.finished = earlier.finished;
        row.former = earlier.former;
        row.sealed_at = earlier.sealed_at;
        row.anchor = earlier.anchor;
        row.checked_anchor = earlier.checked_anchor;
        row.evidence.earlier_anchors = earlier.evidence.earlier_anchors;
        // A truncation just after the anchor would go unnoticed.
        row.finished.truncate(row.recognized_until());
        row.left_out = earlier.left_out;
        row.accountable_from = earlier.accountable_from;
        row.shards_since = earlier.shards_since;
        row.disputed = earlier.disputed;
        row.disputed_epoch = earlier.disputed_epoch;
        row.change_filter(&filter);
        for former in &mut row.former {
            former.is_complete = false;
        }
    }

    /// The messages below `end` may be copies from another log, so their acks may rest on records of any age.
    pub(crate) fn may_be_a_mirror(&mut self, end: u64) {
        self.event("may be a mirror", |this| this.row.evidence.replayed_until = end);
    }

    /// Returns the copy that waits for the return of this checkpoint's log. It replaces the oldest of the `former` ones if
    /// necessary, but not the one that is `in_use`.
    pub(crate) fn shelved(
        &self,
        look: &Look<'_>,
        why: Former,
        former: &[&Checkpoint],
        in_use: Option<&Checkpoint>,
    ) -> Checkpoint {
        let names = (1..=FORMER_LOGS).map(|number| former_name(&self.row.subscription, number, why));
        let free = names.filter(|name| in_use.is_none_or(|one| one.subscription != *name));
        let best = free.min_by_key(|name| {
            let occupant = former.iter().find(|one| one.subscription == *name);
            // An earlier attempt may have shelved it already.
            let is_own = occupant.is_some_and(|one| one.generation == self.row.generation);
            (!is_own, occupant.map(|one| one.written_at))
        });
        let mut copy = self.row.clone();
        copy.subscription = best.unwrap_or_default();
        copy.is_released = true;
        copy.written_at = look.now;
        if why == Former::Ids {
            rule_out_reruns(&mut copy, look);
        }
        copy
    }

    /// The log of a [shelved](Self::shelved) checkpoint has returned.
    pub(crate) fn returned(&mut self, look: &Look<'_>, former: &Checkpoint) {
        self.event("returned", |this| {
            this.continue_with(former);
            if has_former_ids(former) {
                rule_out_reruns(&mut this.row, look);
            }
            this.reports.push(Report::Change(Change::FormerLog));
        });
    }

    /// Returns the checkpoint that `former` replaces.
    pub(super) fn continue_with(&mut self, former: &Checkpoint) -> Checkpoint {
        let replaced = std::mem::replace(&mut self.row, former.clone());
        self.row.subscription.clone_from(&replaced.subscription);
        self.row.renew_generation();
        replaced
    }
}
