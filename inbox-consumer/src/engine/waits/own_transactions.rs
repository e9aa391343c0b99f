//! Warns of messages that this consumer has, and whose transactions keep waiting for another.

use std::time::Duration;

use inbox_core::ErrorKind;
use inbox_core::for_consumers::meter;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::decision::Ending;
use crate::engine::job::{Job, Progress, log};
use crate::engine::options::Options;

/// A message gets its first warning when it has waited this much longer than it should.
const NOTABLE: Duration = Duration::from_secs(10);

/// The time between two warnings of one message. Thousands of messages can wait for the same lock.
const REPETITION: Duration = Duration::from_secs(120);

/// Notes that a job was set aside once more. Until then, its conflicts had lasted for `before`.
pub(crate) fn note_conflict(job: &Job, before: Duration) {
    let waited = job.conflicts.lasted();
    if warnings_within(waited) > warnings_within(before) {
        log::warn!(
            job,
            ?waited,
            "the message keeps conflicting with another transaction; trying again"
        );
    }
}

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

/// Notes that a job runs again after `delay`. Some stores do not wait for a lock, but answer that the message is in flight.
pub(crate) fn note_delay(job: &mut Job, delay: Duration, options: &Options) {
    if !matches!(job.progress, Progress::InFlight(_)) {
        return;
    }
    meter::retry(&job.pending.group, ErrorKind::InFlight);
    // Another consumer may take this long.
    let permitted = job.timeout(options.handler_timeout);
    let before = job.in_flight_for.saturating_sub(permitted);
    // A long delay is only the store's estimate, and must not cause a warning by itself.
    job.in_flight_for += delay.min(NOTABLE);
    if warnings_within(job.in_flight_for.saturating_sub(permitted)) > warnings_within(before) {
        log::warn!(job, "the message stays in flight in another transaction; trying again");
    }
}

fn warnings_within(wait: Duration) -> u64 {
    let since_first = wait.checked_sub(NOTABLE);
    since_first.map_or(0, |time| 1 + time.as_secs() / REPETITION.as_secs())
}
