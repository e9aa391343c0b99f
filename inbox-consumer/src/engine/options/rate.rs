//! [`Rate`]: a rate limit, as the application declares it.

use std::time::Duration;

use inbox_core::{Error, Result};

use super::durations::YEAR;

/// At most `runs` per `period`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rate {
    pub(crate) runs: u32,
    pub(crate) period: Duration,
}

impl Rate {
    /// Returns the interval between runs at this rate, or an error if the rate is out of range. `scope` names the limit
    /// in that error.
    pub(crate) fn interval(self, scope: &str) -> Result<Duration> {
        let Self { runs, period } = self;
        let is_allowed = |interval: &Duration| (Duration::from_micros(1)..=YEAR).contains(interval);
        period.checked_div(runs).filter(is_allowed).ok_or_else(|| {
            let advice = format!("give {scope} a rate between one run per year and a million per second");
            Error::invalid("rate limit", &format!("{runs} per {period:?}"), advice)
        })
    }
}
