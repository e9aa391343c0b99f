//! [`Ledger`]: owns a checkpoint, and checks its invariants after each event.

use std::mem;
use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::{Numbers, Unexplained};
use inbox_core::operators::Ranges;

use super::observation::PartitionObservation;
use super::report::{Reason, Report, Unchecked};

#[derive(Debug, Clone)]
pub(crate) struct Ledger {
    pub(super) row: Checkpoint,
    pub(super) reports: Vec<Report>,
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
    pub(super) fn event<T>(&mut self, name: &str, apply: impl FnOnce(&mut Self) -> T) -> T {
        let is_checked = cfg!(debug_assertions) && self.row.broken_invariant().is_none();
        let result = apply(self);
        if is_checked {
            assert_eq!(self.row.broken_invariant(), None, "after `{name}`: {:?}", self.row);
        }
        result
    }

    /// The commits that it covers are older than the group's seal with this time.
    pub(crate) fn set_sealed_at(&mut self, time: SystemTime) {
        self.event("sealed", |this| this.row.sealed_at = Some(time));
    }

    /// It is about to be written.
    pub(crate) fn set_written_at(&mut self, now: SystemTime) {
        self.event("stamped", |this| this.row.written_at = now);
    }

    /// The records may lack what it covers, so only a survey can cover that again.
    pub(crate) fn discard_coverage(&mut self, now: SystemTime) {
        self.event("disowned", |this| {
            this.uncover_after(None);
            this.clear_ack_evidence();
            this.row.cover_nothing(now);
            this.row.renew_generation();
        });
    }

    /// Its consumer cannot continue it, so purges must not wait.
    pub(crate) fn abandon(&mut self) {
        self.event("abandoned", |this| {
            this.row.is_open = false;
            this.row.unsurveyed = None;
        });
    }

    /// Deliveries pass although the log cannot be asked. Purges must spare their records until the broker has their acks.
    pub(crate) fn on_admitted_without_log(&mut self, positions: impl Iterator<Item = u64>, now: SystemTime) {
        self.event("passed unseen", |this| {
            for position in positions {
                this.row.add_unsurveyed(position..position + 1, now);
            }
            this.row.written_at = now;
        });
    }

    /// A replay in doubt was reported, so the rest of it may pass. This is only for the gate's copy.
    pub(crate) fn clear_reported_doubt(&mut self) {
        self.event("doubt reported", |this| {
            let row = &mut this.row;
            row.passed = row.passed.start.min(row.next)..row.next;
            for former in &mut row.former {
                former.finished.truncate(former.recognized_until);
            }
        });
    }

    /// Returns whether it relies on commits that an earlier state has not relied on. Those need a new seal.
    pub(crate) fn has_more_commits_than(&self, previous: &Checkpoint) -> bool {
        let (new, old) = (&self.row.evidence, &previous.evidence);
        self.row.finished != previous.finished || new.acked != old.acked || new.numbers.last() > old.numbers.last()
    }

    /// Drops what consumers have told each other of their deliveries.
    pub(super) fn clear_ack_evidence(&mut self) {
        self.row.evidence.acked = Ranges::default();
        self.row.evidence.numbers = Numbers::default();
    }

    pub(super) fn cover(&mut self, positions: Range<u64>) {
        self.row.cover(&Ranges::from_iter([positions]));
    }

    /// The acks below this position are accounted for.
    pub(super) const fn advance_to(&mut self, next: u64) {
        self.row.next = next;
        self.row.rereads = 0;
    }

    pub(super) fn set_unexplained(&mut self, positions: Range<u64>, may_be_purged: bool) {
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

/// No message that another process may have had so far is processed again.
pub(super) fn rule_out_reruns(row: &mut Checkpoint, observation: &PartitionObservation<'_>) {
    row.reread_from = row.reread_from.max(observation.exclusive_from());
    row.reached = row.reached.max(observation.exclusive_from());
}
