//! Warns about messages in this consumer whose transactions keep being blocked by another transaction.

use std::time::Duration;

use inbox_core::ErrorKind;
use inbox_core::for_consumers::meter;

use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};
use crate::engine::options::Options;

/// Warns if a job that is backing off from conflicts has crossed another warning threshold. `before` is its total
/// backoff before the latest conflict.
pub(crate) fn record_conflict(job: &Job, before: Duration) {
    let waited = job.conflicts.backoff_duration();
    if warning_count(waited) > warning_count(before) {
        log::warn!(
            job,
            ?waited,
            "the message keeps conflicting with another transaction; trying again"
        );
    }
}

/// Tracks a job that reruns after `delay` because another transaction has claimed its message, and warns if that
/// persists. Some stores report the message as in flight instead of waiting for the lock.
pub(crate) fn record_delay(job: &mut Job, delay: Duration, options: &Options) {
    if !matches!(job.progress, Progress::InFlight(_)) {
        return;
    }
    meter::retry(&job.pending.group, ErrorKind::InFlight);
    // The other consumer's handler may legitimately run for this long.
    let permitted = job.timeout(options.handler_timeout);
    let before = job.in_flight_for.saturating_sub(permitted);
    // A long delay is only the store's estimate, and must not cause a warning by itself.
    job.in_flight_for += delay.min(WARN_THRESHOLD);
    if warning_count(job.in_flight_for.saturating_sub(permitted)) > warning_count(before) {
        log::warn!(job, "the message stays in flight in another transaction; trying again");
    }
}
