//! Duration constants shared across modules.

use std::time::Duration;

/// The upper bound for configured durations, because adding `Duration::MAX` to the current time overflows.
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
