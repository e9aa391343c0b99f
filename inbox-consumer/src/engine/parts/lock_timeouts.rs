//! [`LockTimeouts`]: warns when many messages keep timing out on a lock.

use std::time::Duration;

use inbox_core::ErrorKind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::decision::TxOutcome;
use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};

/// Adds up the time that all messages lose to lock timeouts, so that we can warn about a lock that is held for long.
///
/// Each message also logs a warning once its own retries have taken too long. But if many messages need the same lock,
/// each gets so few retries that none reaches that threshold.
#[derive(Default)]
pub(crate) struct LockTimeouts(Mutex<Option<Streak>>);

/// A series of lock timeouts in close succession.
#[derive(Clone, Copy)]
struct Streak {
    last_at: Instant,
    /// The time spent waiting for locks since the first timeout of the series. Concurrent waits count only once.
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
                code = "lock_timeouts",
                ?waited,
                error = error.details(),
                help = "No messages are lost. `error` says what timed out, and `waited` is the total wait. Look for a \
                        long transaction, such as a migration; if the connection pool is exhausted, enlarge it. See \
                        docs/src/runbooks/store-unavailable.md for a query that lists open transactions.",
                "transactions keep timing out waiting for a database lock or a pooled connection; retrying, so \
                 messages are delayed"
            );
        }
    }

    /// Records a lock timeout that took `elapsed`. Returns the total wait of the current series of timeouts, first
    /// without this timeout and then with it.
    fn add(&self, elapsed: Duration) -> (Duration, Duration) {
        let (mut streak, now) = (self.0.lock(), Instant::now());
        // Continue the series if the previous timeout was recent. Even on one stuck lock, timeouts can be twice
        // `elapsed` apart: the scheduler lets other messages run for `elapsed`, and then the retry waits for `elapsed`
        // again. `WARN_THRESHOLD` is just a margin here.
        let (before, waited) = match streak.filter(|streak| now - streak.last_at <= 2 * elapsed + WARN_THRESHOLD) {
            Some(Streak { last_at, waited }) => (waited, waited + elapsed.min(now - last_at)),
            None => (Duration::ZERO, Duration::ZERO),
        };
        *streak = Some(Streak { last_at: now, waited });
        (before, waited)
    }
}
