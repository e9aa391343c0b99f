//! Warns of messages that this consumer has, and whose transactions keep waiting for another.

use std::time::Duration;

use inbox_core::ErrorKind;
use inbox_core::for_consumers::meter;

use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};
use crate::engine::options::Options;

/// Notes that a job was set aside once more. Until then, its conflicts had lasted for `before`.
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

/// Notes that a job runs again after `delay`. Some stores do not wait for a lock, but answer that the message is in flight.
pub(crate) fn record_delay(job: &mut Job, delay: Duration, options: &Options) {
    if !matches!(job.progress, Progress::InFlight(_)) {
        return;
    }
    meter::retry(&job.pending.group, ErrorKind::InFlight);
    // Another consumer may take this long.
    let permitted = job.timeout(options.handler_timeout);
    let before = job.in_flight_for.saturating_sub(permitted);
    // A long delay is only the store's estimate, and must not cause a warning by itself.
    job.in_flight_for += delay.min(WARN_THRESHOLD);
    if warning_count(job.in_flight_for.saturating_sub(permitted)) > warning_count(before) {
        log::warn!(job, "the message stays in flight in another transaction; trying again");
    }
}
