//! [`LockTimeouts`]: warns when many messages keep timing out on a lock.

use std::time::Duration;

use inbox_core::ErrorKind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::decision::TxOutcome;
use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};

/// Adds up the lock timeouts of all messages. The per-message warning is not enough if many messages need the same
/// lock: each new message delays the reruns of those that are backing off, so none reaches the warning threshold on its
/// own.
#[derive(Default)]
pub(crate) struct LockTimeouts(Mutex<Option<Streak>>);

/// A series of lock timeouts in close succession.
#[derive(Clone, Copy)]
struct Streak {
    last_at: Instant,
    /// How long at least one worker has been waiting for a lock since the first timeout.
    waited: Duration,
}

impl LockTimeouts {
    /// Records a failed transaction that took `elapsed`, and warns if lock timeouts have persisted.
    pub(crate) fn record(&self, outcome: &TxOutcome, jobs: &[Job], elapsed: Duration) {
        let (TxOutcome::Conflict(error) | TxOutcome::Busy(error)) = outcome else {
            return;
        };
        if error.kind() != ErrorKind::Busy {
            return;
        }
        let (before, waited) = self.add(elapsed);
        let has_own_warning =
            |job: &Job| job.conflicts.is_backing_off() && job.conflicts.backoff_duration() + elapsed >= WARN_THRESHOLD;
        if warning_count(waited) <= warning_count(before) || jobs.iter().any(has_own_warning) {
            return;
        }
        let failed = jobs.iter().find(|job| matches!(job.progress, Progress::Failed(_)));
        if let Some(job) = failed.or(jobs.first()) {
            log::warn!(
                job,
                ?waited,
                error = error.details(),
                "transactions keep reaching their lock timeout, or that of the pool, and each holds up a worker; trying again"
            );
        }
    }

    /// Adds a timeout to the streak, and returns the streak's total wait before and after.
    fn add(&self, elapsed: Duration) -> (Duration, Duration) {
        let (mut streak, now) = (self.0.lock(), Instant::now());
        // The streak tolerates a gap of twice `elapsed` plus a margin, because after each timeout other messages get to
        // run for as long as the timeout took.
        let (before, waited) = match streak.filter(|streak| now - streak.last_at <= 2 * elapsed + WARN_THRESHOLD) {
            Some(Streak { last_at, waited }) => (waited, waited + elapsed.min(now - last_at)),
            None => (Duration::ZERO, Duration::ZERO),
        };
        *streak = Some(Streak { last_at: now, waited });
        (before, waited)
    }
}
