//! Durations that several parts share.

use std::time::Duration;

/// Used instead of longer durations, because `Duration::MAX` cannot be added to the current time.
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
