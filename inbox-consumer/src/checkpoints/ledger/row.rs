//! [`Ledger`]: owns a checkpoint, and checks its invariants after each event.

use std::mem;
use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Unexplained;
use inbox_core::operators::Ranges;

use super::report::{Reason, Report, Unchecked};

#[derive(Debug, Clone)]
pub(crate) struct Ledger {
    pub(super) row: Checkpoint,
    pub(super) reports: Vec<Report>,
}

/// Returns the first invariant that a checkpoint breaks.
pub(super) fn broken_invariant(row: &Checkpoint) -> Option<&'static str> {
    let anchors = || row.evidence.earlier_anchors.iter().chain(&row.anchor);
    let mut only_left_out = row.left_out.clone();
    only_left_out.remove(row.finished.iter());
    let unexplained = row.evidence.unexplained.iter().map(|one| &one.positions);
    let mut work = unexplained.chain(row.unsurveyed.iter().map(|one| &one.positions));
    let invariants = [
        (
            anchors().is_sorted_by(|a, b| a.position < b.position),
            "the anchors ascend",
        ),
        (
            row.anchor.is_some() || (anchors().next().is_none() && row.checked_anchor.is_none()),
            "only a checkpoint with an anchor has further ones",
        ),
        (
            row.checked_anchor
                .is_none_or(|one| one.position < row.recognized_until()),
            "the checked anchor is not beyond the newest",
        ),
        (
            row.former
                .iter()
                .all(|one| one.recognized_until <= row.recognized_until()),
            "the newest anchor recognizes all that former filters skip",
        ),
        (only_left_out == row.left_out, "nothing is both finished and left out"),
        (row.passed.start <= row.passed.end, "the passed positions are a range"),
        (work.all(|range| !range.is_empty()), "no work is left that is empty"),
    ];
    invariants
        .into_iter()
        .find_map(|(holds, name)| (!holds).then_some(name))
}

impl Ledger {
    pub(crate) const fn new(row: Checkpoint) -> Self {
        Self {
            row,
            reports: Vec::new(),
        }
    }

    pub(crate) const fn row(&self) -> &Checkpoint {
        &self.row
    }

    pub(crate) fn into_row(self) -> Checkpoint {
        self.row
    }

    /// Returns what the events since the last call have found.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        mem::take(&mut self.reports)
    }

    /// Each event goes through this. A row that another program has damaged is not the event's fault.
    pub(super) fn event<T>(&mut self, name: &str, change: impl FnOnce(&mut Self) -> T) -> T {
        let is_checked = cfg!(debug_assertions) && broken_invariant(&self.row).is_none();
        let result = change(self);
        if let Some(broken) = is_checked.then(|| broken_invariant(&self.row)).flatten() {
            unreachable!("after `{name}`, it is not true that {broken}: {:?}", self.row);
        }
        result
    }

    /// The commits that it covers are older than the group's seal with this time.
    pub(crate) fn sealed(&mut self, time: SystemTime) {
        self.event("sealed", |this| this.row.sealed_at = Some(time));
    }

    /// It is about to be written.
    pub(crate) fn stamped(&mut self, now: SystemTime) {
        self.event("stamped", |this| this.row.written_at = now);
    }

    /// The records may lack what it covers, so only a survey can cover that again.
    pub(crate) fn disowned(&mut self, now: SystemTime) {
        self.event("disowned", |this| {
            this.forget_after(None);
            let row = &mut this.row;
            (row.evidence.acked, row.evidence.numbers) = Default::default();
            row.cover_nothing(now);
            row.renew_generation();
        });
    }

    /// Its consumer cannot continue it, so purges must not wait.
    pub(crate) fn abandoned(&mut self) {
        self.event("abandoned", |this| {
            (this.row.is_open, this.row.unsurveyed) = (false, None);
        });
    }

    /// Deliveries pass although the log cannot be asked. Purges must spare their records until the broker has their acks.
    pub(crate) fn passed_unseen(&mut self, positions: impl Iterator<Item = u64>, now: SystemTime) {
        self.event("passed unseen", |this| {
            positions.for_each(|position| this.row.add_unsurveyed(position..position + 1, now));
            this.row.written_at = now;
        });
    }

    /// A replay in doubt was reported, so the rest of it may pass. This is only for the gate's copy.
    pub(crate) fn doubt_reported(&mut self) {
        self.event("doubt reported", |this| {
            let row = &mut this.row;
            row.passed = row.passed.start.min(row.next)..row.next;
            for former in &mut row.former {
                former.finished.truncate(former.recognized_until);
            }
        });
    }

    /// Returns whether it relies on commits that an earlier state has not relied on. Those need a new seal.
    pub(crate) fn has_more_commits_than(&self, earlier: &Checkpoint) -> bool {
        let (new, old) = (&self.row.evidence, &earlier.evidence);
        self.row.finished != earlier.finished || new.acked != old.acked || new.numbers.last() > old.numbers.last()
    }

    pub(super) fn cover(&mut self, positions: Range<u64>) {
        self.row.cover(&Ranges::from_iter([positions]));
    }

    pub(super) fn leave_unexplained(&mut self, positions: Range<u64>, may_be_purged: bool) {
        self.row.evidence.unexplained = (!positions.is_empty()).then_some(Unexplained {
            positions,
            is_missing: false,
            may_be_purged,
        });
    }

    pub(super) fn report_unchecked(&mut self, position: u64, positions: u64, reason: Reason) {
        self.reports.push(Report::Unchecked(Unchecked {
            position,
            positions,
            since: self.row.complete_at,
            reason,
        }));
    }
}
