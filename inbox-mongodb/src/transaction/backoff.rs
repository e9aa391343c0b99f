//! Backoff for retrying after a write conflict. MongoDB aborts a conflicting transaction instead of blocking it.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Returns endless delays, each 50% to 100% of a limit that doubles from `initial` up to `max`. The jitter keeps
/// transactions that aborted each other from retrying in lockstep.
pub(crate) fn delays(initial: Duration, max: Duration) -> ExponentialBackoff {
    // The jitter of `backon` adds up to 100%.
    let builder = ExponentialBuilder::new().with_jitter().without_max_times();
    builder.with_min_delay(initial / 2).with_max_delay(max / 2).build()
}
