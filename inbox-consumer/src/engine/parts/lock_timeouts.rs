//! [`LockTimeouts`]: warns of a lock that many messages need.

use std::time::Duration;

use inbox_core::ErrorKind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::decision::Ending;
use crate::engine::job::log::{self, NOTABLE, warnings_within};
use crate::engine::job::{Job, Progress};

/// Adds up the lock timeouts of all messages. If many need the same lock, each new one delays the next transaction of those that
/// are set aside, so that none of them gets a warning of its own.
#[derive(Default)]
pub(crate) struct LockTimeouts(Mutex<Option<Series>>);

/// Lock timeouts that follow each other closely.
#[derive(Clone, Copy)]
struct Series {
    last_at: Instant,
    /// How long any worker has waited since the first one.
    waited: Duration,
}

impl LockTimeouts {
    /// Notes the ending of a transaction that `took` this long.
    pub(crate) fn note(&self, ending: &Ending, jobs: &[Job], took: Duration) {
        let (Ending::Conflict(error) | Ending::Busy(error)) = ending else {
            return;
        };
        if error.kind() != ErrorKind::Busy {
            return;
        }
        let (before, waited) = self.add(took);
        let has_own_warning = |job: &Job| job.conflicts.is_set_aside() && job.conflicts.lasted() + took >= NOTABLE;
        if warnings_within(waited) <= warnings_within(before) || jobs.iter().any(has_own_warning) {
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
    fn add(&self, took: Duration) -> (Duration, Duration) {
        let (mut series, now) = (self.0.lock(), Instant::now());
        // After a timeout, the other messages get as much time as it took.
        let (before, waited) = match series.filter(|series| now - series.last_at <= 2 * took + NOTABLE) {
            Some(Series { last_at, waited }) => (waited, waited + took.min(now - last_at)),
            None => (Duration::ZERO, Duration::ZERO),
        };
        *series = Some(Series { last_at: now, waited });
        (before, waited)
    }
}
