//! [`Ledger`] wraps a checkpoint so that every change is a named event. Debug builds check the checkpoint's invariants
//! after each event.

use std::mem;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::{Numbers, Unexplained};
use inbox_core::operators::Ranges;

use super::observation::PartitionObservation;
use super::replay_status::end_of;
use super::report::{Reason, Report, Unchecked};

/// How long we assume that a consumer kept processing messages after its last checkpoint write, if it then crashed.
/// This covers the shortest [heartbeat](inbox_core::for_consumers::heartbeat) and the longest poll interval. A larger
/// margin would turn more of the messages that were published after the crash into dead letters.
const CRASH_MARGIN: Duration = Duration::from_secs(15);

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

    /// Removes and returns the warnings and errors that changes to the checkpoint have produced, for the caller to log.
    pub(crate) fn take_reports(&mut self) -> Vec<Report> {
        mem::take(&mut self.reports)
    }

    /// Runs `apply`, one change to the checkpoint. Debug builds then assert the checkpoint's invariants, unless they
    /// were already broken, as in a row that another program has damaged.
    pub(super) fn event<T>(&mut self, name: &str, apply: impl FnOnce(&mut Self) -> T) -> T {
        let is_checked = cfg!(debug_assertions) && self.row.broken_invariant().is_none();
        let result = apply(self);
        if is_checked {
            assert_eq!(self.row.broken_invariant(), None, "after `{name}`: {:?}", self.row);
        }
        result
    }

    /// Stores the timestamp of the [seal](crate::checkpoints::evidence::Seal). The seal must have been set to `time`
    /// after the commits of all messages that this checkpoint lists.
    pub(crate) fn set_sealed_at(&mut self, time: SystemTime) {
        self.event("sealed", |this| this.row.sealed_at = Some(time));
    }

    /// Sets the checkpoint's modification time. Call this just before writing it.
    pub(crate) fn set_written_at(&mut self, now: SystemTime) {
        self.event("stamped", |this| this.row.written_at = now);
    }

    /// Stops listing any message as finished. Used when the deduplication records were wiped or restored,
    /// so the checkpoint may list messages whose effects are gone.
    ///
    /// The [survey](crate::checkpoints::scan::Survey) later adds back the messages whose records still exist.
    pub(crate) fn discard_coverage(&mut self, now: SystemTime) {
        self.event("disowned", |this| {
            this.row.evidence.wiped_until = end_of(&this.uncover_after(None));
            this.clear_ack_evidence();
            for former in &mut this.row.former {
                former.is_complete = false;
            }
            this.row.add_unsurveyed(this.row.passed.clone(), now);
            this.row.renew_generation();
        });
    }

    /// Gives up on the checkpoint, because the consumer can no longer read the broker's log to advance it.
    ///
    /// Purges normally keep old records until the checkpoint has caught up with them. That will not happen now, so we
    /// tell purges to stop waiting, and cancel the pending [survey](crate::checkpoints::scan::Survey).
    pub(crate) fn abandon(&mut self) {
        self.event("abandoned", |this| {
            this.row.is_open = false;
            this.row.unsurveyed = None;
        });
    }

    /// Makes purges keep the records of the messages at `positions` until the broker has their acks.
    ///
    /// Used when we process deliveries although reading the broker's log fails. The regular checkpoint update would
    /// protect those records, but it cannot run without the log.
    pub(crate) fn on_admitted_without_log(&mut self, positions: impl Iterator<Item = u64>, now: SystemTime) {
        self.event("passed unseen", |this| {
            for position in positions {
                this.row.add_unsurveyed(position..position + 1, now);
            }
            // The next window needs the time of the last regular write to recognize the backlog of a downtime as new.
            if this.row.evidence.new_since.is_none() {
                this.set_new_since(this.row.next, None);
            }
            this.row.written_at = now;
        });
    }

    /// Declares the messages at or above `from` as new if they were published after the checkpoint's last write.
    ///
    /// A consumer that left the checkpoint open may have processed some of those messages before it crashed. Unless
    /// their records were kept (`kept_since`), the messages of the first [`CRASH_MARGIN`] therefore stay in doubt.
    pub(super) fn set_new_since(&mut self, from: u64, kept_since: Option<SystemTime>) {
        let row = &mut self.row;
        let may_lack_records = row.is_open && kept_since.is_none_or(|kept| row.written_at < kept);
        let margin = if may_lack_records { CRASH_MARGIN } else { Duration::ZERO };
        row.evidence.new_since = Some((from, row.written_at + margin));
    }

    /// Returns whether the checkpoint may count more messages as committed to the database than `previous` did.
    ///
    /// If so, the caller must advance the [seal](crate::checkpoints::evidence::Seal) before writing the checkpoint.
    /// Otherwise, a restore could undo the new commits and leave the seal unchanged.
    pub(crate) fn has_more_commits_than(&self, previous: &Checkpoint) -> bool {
        let (new, old) = (&self.row.evidence, &previous.evidence);
        self.row.finished != previous.finished || new.acked != old.acked || new.numbers.last() > old.numbers.last()
    }

    /// Forgets which deliveries this database's consumers have acked. The checkpoint stores that in two forms: as log
    /// positions, and as [delivery numbers](super::PartitionKind::Shared).
    pub(super) fn clear_ack_evidence(&mut self) {
        self.row.evidence.acked = Ranges::default();
        self.row.evidence.watched_losses = Ranges::default();
        self.row.evidence.numbers = Numbers::default();
    }

    pub(super) fn cover(&mut self, positions: Range<u64>) {
        self.row.cover(&Ranges::from_iter([positions]));
    }

    /// Advances `next`, declaring that the acked messages below it need no further check for lost commits. Also resets
    /// the count of attempts to reprocess lost messages.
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

/// Forbids reprocessing any message that is already acked or that another process may have received. If such a message
/// turns out to have no record, we only report it.
pub(super) fn rule_out_reruns(row: &mut Checkpoint, observation: &PartitionObservation<'_>) {
    row.reread_from = row.reread_from.max(observation.exclusive_from());
    row.reached = row.reached.max(observation.exclusive_from());
}
