//! Where a checkpoint comes from: it is the first of its subscription, or that of a log which has returned.

use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;

use super::look::Look;
use super::report::{Change, Report};
use super::row::Ledger;

/// A subscription keeps the checkpoints of so many former logs of a partition.
const FORMER_LOGS: usize = 3;

const FORMER_LOG: &str = " (former log ";

/// Why a partition may have no checkpoint, although the broker has acks in it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Absence {
    /// A first start looks like a restore from before it.
    Unknown,
    /// An operator has deleted it at this position, and wants no survey of earlier messages.
    Reset(u64),
    /// The broker says that this database's consumers have acknowledged messages, so a restore has lost their checkpoint.
    Lost { position: u64, delivered_after: SystemTime },
}

/// Returns the name under which a subscription keeps the checkpoint of a former log. It is also such a name for the consumers
/// of 0.1.3, and for resets.
fn former_name(subscription: &str, number: usize) -> String {
    format!("{subscription}{FORMER_LOG}{number})")
}

pub(crate) fn is_former_of(subscription: &str, row: &Checkpoint) -> bool {
    (row.subscription.strip_prefix(subscription)).is_some_and(|rest| rest.starts_with(FORMER_LOG))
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
            }
            row.add_unsurveyed(start..row.next, look.now);
            let unexplained = start.max(progress.since.unwrap_or(0))..row.next.min(look.frontier());
            this.leave_unexplained(unexplained, others.is_empty());
            let others = others.iter().filter(|other| !other.subscription.contains(FORMER_LOG));
            this.inherit(&others.collect::<Vec<_>>());
        });
        this
    }

    fn inherit(&mut self, others: &[&Checkpoint]) {
        let row = &mut self.row;
        // The anchors of one vouch only for that.
        let best = others
            .iter()
            .max_by_key(|other| (other.filter == row.filter, other.written_at));
        if let Some(best) = best.copied().cloned() {
            let filter = std::mem::replace(&mut row.filter, best.filter);
            row.finished = best.finished;
            row.former = best.former;
            row.sealed_at = best.sealed_at;
            row.anchor = best.anchor;
            row.checked_anchor = best.checked_anchor;
            row.evidence.earlier_anchors = best.evidence.earlier_anchors;
            // A truncation just after the anchor would go unnoticed.
            row.finished.truncate(row.recognized_until());
            row.left_out = best.left_out;
            row.accountable_from = best.accountable_from;
            row.shards_since = best.shards_since;
            row.disputed = best.disputed;
            row.disputed_epoch = best.disputed_epoch;
            row.change_filter(&filter);
            for former in &mut row.former {
                former.is_complete = false;
            }
        }
        for other in others {
            row.doubt_what_was_passed(other);
        }
    }

    /// Returns the copy that waits for the return of this checkpoint's log. It replaces the oldest of the `former` ones if
    /// necessary, but not the one that is `in_use`.
    pub(crate) fn shelved(&self, former: &[&Checkpoint], in_use: Option<&Checkpoint>, now: SystemTime) -> Checkpoint {
        let names = (1..=FORMER_LOGS).map(|number| former_name(&self.row.subscription, number));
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
        copy.written_at = now;
        copy
    }

    /// The log of a [shelved](Self::shelved) checkpoint has returned.
    pub(crate) fn returned(&mut self, former: &Checkpoint) {
        self.event("returned", |this| {
            let subscription = std::mem::take(&mut this.row.subscription);
            this.row.clone_from(former);
            this.row.subscription = subscription;
            this.row.renew_generation();
            this.reports.push(Report::Change(Change::FormerLog));
        });
    }
}
