//! The events that concern the identity of the log.
//!
//! A checkpoint keeps several anchors, at growing distances from the newest. If the log still has one of them, it also has
//! the same messages before it.

use std::mem;

use inbox_core::Checkpoint;
use inbox_core::operators::{Anchor, Ranges};

use super::look::Look;
use super::past::end_of;
use super::report::{Change, Report};
use super::row::Ledger;

/// So many of the newest anchors are kept whatever their distances, for a compaction that deletes the last messages.
const NEWEST: usize = 4;

/// What the log has at the positions of a checkpoint's anchors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recognition {
    /// The newest anchor, or the checkpoint has none.
    Same,
    /// The broker has deleted the messages of the newer anchors.
    Deleted {
        /// The newest that it still has.
        confirmed: Option<Anchor>,
        /// Whether it has any message that the group has finished.
        has_older: bool,
    },
    /// It is empty, although the subscription has passed the anchors. That may also be a server without its files.
    Empty,
    /// It has other messages there, or ends before them.
    Other {
        confirmed: Option<Anchor>,
        log_end: u64,
        /// The newest message that differs from its anchor only in its id. See [`other_ids`](super::other_ids).
        with_other_id: Option<Anchor>,
    },
}

impl Recognition {
    /// Returns the position from which the log may differ from that of the checkpoint.
    pub(crate) fn until(self, checkpoint: &Checkpoint) -> u64 {
        after(self.confirmed(checkpoint))
    }

    /// Returns the newest anchor of the checkpoint that the log still has.
    pub(crate) const fn confirmed(self, checkpoint: &Checkpoint) -> Option<Anchor> {
        match self {
            Self::Same => checkpoint.anchor,
            Self::Empty => None,
            Self::Deleted { confirmed, .. } | Self::Other { confirmed, .. } => confirmed,
        }
    }
}

fn after(anchor: Option<Anchor>) -> u64 {
    anchor.map_or(0, |anchor| anchor.position + 1)
}

/// Sorts anchors, and keeps the newest, and the oldest and newest of those at each fourfold distance from them.
pub(crate) fn thin(anchors: &mut Vec<Anchor>) {
    anchors.sort_by_key(|anchor| anchor.position);
    anchors.dedup_by_key(|anchor| anchor.position);
    let all = mem::take(anchors);
    let end = after(all.last().copied());
    let band = |anchor: &Anchor| (end - anchor.position).ilog(4);
    let (older, recent) = all.split_at(all.len().saturating_sub(NEWEST));
    for same in older.chunk_by(|a, b| band(a) == band(b)) {
        anchors.extend(same.first().into_iter().chain(same[1..].last()));
    }
    anchors.extend(recent);
}

impl Ledger {
    /// The anchors were looked up in the log.
    pub(crate) fn recognized(&mut self, look: &Look<'_>, recognition: Recognition) {
        self.event("recognized", |this| match recognition {
            Recognition::Same => this.row.checked_anchor = this.row.anchor,
            Recognition::Deleted { confirmed, has_older } => this.lose_anchors(look, confirmed, has_older),
            Recognition::Empty => this.lose_anchors(look, None, false),
            Recognition::Other { confirmed, log_end, .. } => {
                this.replace_log(look, confirmed, log_end);
                this.reports.push(Report::Change(Change::OtherLog));
            }
        });
    }

    /// These messages were seen in the log, which had the checkpoint's anchors afterwards.
    pub(crate) fn anchored(&mut self, seen: &[Anchor]) {
        self.event("anchored", |this| this.add_anchors(seen));
    }

    /// The log has no message just before the floor, so it may end earlier, and get other messages there.
    pub(crate) fn floor_not_found(&mut self, look: &Look<'_>) {
        self.event("floor not found", |this| {
            let (row, floor) = (&mut this.row, look.progress.floor);
            row.add_unsurveyed(row.next.max(row.evidence.unrecognized_until)..floor, row.complete_at);
            row.evidence.unrecognized_until = row.evidence.unrecognized_until.max(floor);
        });
    }

    /// Only the positions up to an anchor are known to be those of today's log.
    pub(crate) fn narrowed_to(&mut self, confirmed: Option<Anchor>) {
        self.event("narrowed", |this| drop(this.forget_after(confirmed)));
    }

    pub(super) fn add_anchors(&mut self, seen: &[Anchor]) {
        let row = &mut self.row;
        let all = &mut row.evidence.earlier_anchors;
        all.extend(row.anchor.iter().chain(seen));
        thin(all);
        row.anchor = all.pop();
        row.checked_anchor = row.checked_anchor.or(row.anchor);
    }

    fn lose_anchors(&mut self, look: &Look<'_>, confirmed: Option<Anchor>, has_older: bool) {
        let (floor, delivered_until) = (look.progress.floor, look.progress.delivered_until);
        let unsurveyed = self.row.unsurveyed.iter().map(|left| left.positions.start);
        self.row.accountable_from = unsurveyed.fold(self.row.next, u64::min).max(self.row.accountable_from);
        let forgotten = self.forget_after(confirmed);
        let first = forgotten.iter().next().map(|first| first.start);
        // A work queue deletes each message at its ack, so there is nothing to survey.
        let start = if has_older {
            first.unwrap_or(u64::MAX).min(self.row.next)
        } else {
            floor
        };
        self.row
            .add_unsurveyed(start..end_of(&forgotten).max(delivered_until), self.row.complete_at);
        self.row.passed.end = self.row.passed.end.max(floor);
        self.row.evidence.unrecognized_until = delivered_until;
        if has_older && first.is_some() {
            self.reports.push(Report::Change(Change::NoAnchor));
        }
    }

    /// Begins again where the subscription is. Nothing is known of its acks in this log.
    pub(super) fn replace_log(&mut self, look: &Look<'_>, confirmed: Option<Anchor>, log_end: u64) {
        let (cut, frontier) = (after(confirmed), look.frontier());
        let unsurveyed = self.row.unsurveyed.take();
        self.forget_after(confirmed);
        self.forget_acks();
        let row = &mut self.row;
        row.left_out.truncate(cut);
        row.evidence.unrecognized_until = 0;
        row.accountable_from = row.accountable_from.min(cut);
        row.passed.end = row.passed.end.max(look.progress.floor);
        if let Some(left) = unsurveyed {
            row.add_unsurveyed(left.positions.start..left.positions.end.min(cut), left.since);
        }
        row.add_unsurveyed(row.next.min(cut)..log_end.max(frontier), row.complete_at);
        let mut unexplained = row.next.min(cut).max(look.progress.since.unwrap_or(0));
        // The log may still have the messages that were under suspicion before.
        if let Some(earlier) = &row.evidence.unexplained {
            unexplained = unexplained.min(earlier.positions.start);
        }
        // Other processes may still commit the messages from the floor on, and a restore may lose those.
        row.next = look.progress.floor;
        row.reread_from = frontier;
        row.since = look.progress.since;
        row.reached = row.reached.max(frontier);
        row.tenure.clone_from(&look.progress.tenure);
        row.renew_generation();
        self.leave_unexplained(unexplained..frontier, false);
        self.doubt_only_below(log_end.max(look.asked_until));
    }

    /// Returns the positions that were finished. They stay in doubt, because the log may still have their messages.
    pub(super) fn forget_after(&mut self, confirmed: Option<Anchor>) -> Ranges {
        let (row, cut) = (&mut self.row, after(confirmed));
        let mut forgotten = row.finished.clone();
        forgotten.remove(Some(0..cut));
        row.finished.truncate(cut);
        if let Some(first) = forgotten.iter().next() {
            row.passed = row.passed.start.min(first.start)..row.passed.end.max(end_of(&forgotten));
        }
        for former in row.former.iter_mut().filter(|former| cut < former.recognized_until) {
            former.recognized_until = cut;
            former.is_complete = false;
        }
        row.evidence.earlier_anchors.retain(|anchor| anchor.position + 1 < cut);
        row.anchor = confirmed;
        row.checked_anchor = confirmed;
        forgotten
    }

    /// No message that the group may have processed is at or above this position.
    pub(super) fn doubt_only_below(&mut self, end: u64) {
        let row = &mut self.row;
        row.passed = row.passed.start.min(end)..row.passed.end.min(end);
        for former in &mut row.former {
            former.finished.truncate(end);
        }
    }
}
