//! [`LockTimeouts`]: warns of a lock that many messages need.

use std::time::Duration;

use inbox_core::ErrorKind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::decision::TxOutcome;
use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};

/// Adds up the lock timeouts of all messages. If many need the same lock, each new one delays the next transaction of those that
/// are set aside, so that none of them gets a warning of its own.
#[derive(Default)]
pub(crate) struct LockTimeouts(Mutex<Option<Streak>>);

/// Lock timeouts that follow each other closely.
#[derive(Clone, Copy)]
struct Streak {
    last_at: Instant,
    /// How long any worker has waited since the first one.
    waited: Duration,
}

impl LockTimeouts {
    /// Notes the ending of a transaction that `elapsed` this long.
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

    /// Returns how long the series had waited before this timeout, and how long it has now.
    fn add(&self, elapsed: Duration) -> (Duration, Duration) {
        let (mut streak, now) = (self.0.lock(), Instant::now());
        // After a timeout, the other messages get as much time as it took.
        let (before, waited) = match streak.filter(|streak| now - streak.last_at <= 2 * elapsed + WARN_THRESHOLD) {
            Some(Streak { last_at, waited }) => (waited, waited + elapsed.min(now - last_at)),
            None => (Duration::ZERO, Duration::ZERO),
        };
        *streak = Some(Streak { last_at: now, waited });
        (before, waited)
    }
}
