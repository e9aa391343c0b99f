//! [`Ledger`]: owns a checkpoint and applies events to it. Debug builds check the invariants after each event.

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

    /// Takes the warnings and errors that events have produced since the last call.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        mem::take(&mut self.reports)
    }

    /// Applies one event. Debug builds then assert the checkpoint's invariants, unless they were already broken
    /// beforehand, as in a row that another program has damaged.
    pub(super) fn event<T>(&mut self, name: &str, apply: impl FnOnce(&mut Self) -> T) -> T {
        let is_checked = cfg!(debug_assertions) && self.row.broken_invariant().is_none();
        let result = apply(self);
        if is_checked {
            assert_eq!(self.row.broken_invariant(), None, "after `{name}`: {:?}", self.row);
        }
        result
    }

    /// Records that the seal (the marker record that reveals restores) was set to `time` after all commits that this
    /// checkpoint covers.
    pub(crate) fn set_sealed_at(&mut self, time: SystemTime) {
        self.event("sealed", |this| this.row.sealed_at = Some(time));
    }

    /// Sets the checkpoint's modification time. Call this just before writing it.
    pub(crate) fn set_written_at(&mut self, now: SystemTime) {
        self.event("stamped", |this| this.row.written_at = now);
    }

    /// Discards everything that the checkpoint lists as finished, because the records were restored to an earlier
    /// state. A survey later covers the positions whose records still exist.
    pub(crate) fn discard_coverage(&mut self, now: SystemTime) {
        self.event("disowned", |this| {
            this.uncover_after(None);
            this.clear_ack_evidence();
            this.row.cover_nothing(now);
            this.row.renew_generation();
        });
    }

    /// Closes the checkpoint and cancels its survey, so that purges do not wait for a consumer that can no longer read
    /// the log.
    pub(crate) fn abandon(&mut self) {
        self.event("abandoned", |this| {
            this.row.is_open = false;
            this.row.unsurveyed = None;
        });
    }

    /// Records deliveries that are admitted while the log is unreachable. Marking their positions as unsurveyed makes
    /// purges keep their records until the broker has their acks.
    pub(crate) fn on_admitted_without_log(&mut self, positions: impl Iterator<Item = u64>, now: SystemTime) {
        self.event("passed unseen", |this| {
            for position in positions {
                this.row.add_unsurveyed(position..position + 1, now);
            }
            this.row.written_at = now;
        });
    }

    /// Treats the rest of a replay's in-doubt positions as new, once we have warned that the replay may repeat effects.
    /// Use this only on the gate's in-memory copy of the checkpoint, never on one that will be stored.
    pub(crate) fn clear_reported_doubt(&mut self) {
        self.event("doubt reported", |this| {
            let row = &mut this.row;
            row.passed = row.passed.start.min(row.next)..row.next;
            for former in &mut row.former {
                former.finished.truncate(former.recognized_until);
            }
        });
    }

    /// Returns whether the checkpoint relies on commits that `previous` did not. If so, the seal must be advanced
    /// before the write, or a restore of the records could lose those commits unnoticed.
    pub(crate) fn has_more_commits_than(&self, previous: &Checkpoint) -> bool {
        let (new, old) = (&self.row.evidence, &previous.evidence);
        self.row.finished != previous.finished || new.acked != old.acked || new.numbers.last() > old.numbers.last()
    }

    /// Clears the acked positions and delivery numbers that consumers have shared through the checkpoint.
    pub(super) fn clear_ack_evidence(&mut self) {
        self.row.evidence.acked = Ranges::default();
        self.row.evidence.numbers = Numbers::default();
    }

    pub(super) fn cover(&mut self, positions: Range<u64>) {
        self.row.cover(&Ranges::from_iter([positions]));
    }

    /// Advances `next`, declaring all acks below it accounted for, and resets the count of attempts to reprocess lost
    /// messages.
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

/// Forbids rerunning any message that is acked or that another process may have received so far. If such a message has
/// no record, it is only reported.
pub(super) fn rule_out_reruns(row: &mut Checkpoint, observation: &PartitionObservation<'_>) {
    row.reread_from = row.reread_from.max(observation.exclusive_from());
    row.reached = row.reached.max(observation.exclusive_from());
}
