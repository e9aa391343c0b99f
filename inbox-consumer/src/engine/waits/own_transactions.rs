//! Warns about messages in this consumer whose transactions keep being blocked by another transaction.

use std::time::Duration;

use inbox_core::ErrorKind;
use inbox_core::for_consumers::meter;

use crate::engine::job::log::{self, WARN_THRESHOLD, warning_count};
use crate::engine::job::{Job, Progress};
use crate::engine::options::Options;

/// Logs a warning now and then while a job keeps conflicting with other transactions. `before` is the job's total
/// backoff time before the latest conflict. Comparing it with the new total shows whether a warning is due.
pub(crate) fn record_conflict(job: &Job, before: Duration) {
    let waited = job.conflicts.backoff_duration();
    if warning_count(waited) > warning_count(before) {
        log::warn!(
            job,
            code = "transaction_keeps_conflicting",
            ?waited,
            help = "Each attempt is rolled back, but the handler's calls to other services can repeat. If this \
                    persists, look for a long transaction and have its owner end it, or for many messages that update \
                    the same row. See docs/src/runbooks/store-unavailable.md for a query that lists open transactions.",
            "a message's transaction keeps conflicting with another transaction; retrying, so the message is delayed"
        );
    }
}

/// Adds `delay` to the time that a job has waited for another transaction that is processing the same message. Warns if
/// the wait gets too long.
///
/// This applies to stores that report such a message as *in flight* instead of blocking on the lock. The job then tries
/// again after `delay`.
pub(crate) fn record_delay(job: &mut Job, delay: Duration, options: &Options) {
    if !matches!(job.progress, Progress::InFlight(_)) {
        return;
    }
    meter::retry(&job.pending.group, ErrorKind::InFlight);
    // The other consumer's handler may legitimately run for this long.
    let permitted = job.timeout(options.handler_timeout);
    let before = job.in_flight_for.saturating_sub(permitted);
    // `delay` is only the store's estimate of how long the other transaction will take. Cap it, so that one high
    // estimate does not trigger a warning before we have waited at all.
    job.in_flight_for += delay.min(WARN_THRESHOLD);
    if warning_count(job.in_flight_for.saturating_sub(permitted)) > warning_count(before) {
        log::warn!(
            job,
            code = "message_stays_in_flight",
            help = "The message is not lost. If this persists, find that transaction, which may belong to a frozen \
                    process, and end its session or process. Its calls to other services can then repeat. See \
                    docs/src/runbooks/store-unavailable.md for a query that lists open transactions.",
            "another transaction has been processing this message for too long; retrying, so the message is delayed"
        );
    }
}
