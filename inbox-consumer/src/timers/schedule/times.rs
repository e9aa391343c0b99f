//! [`Times`]: when a schedule is due.

use std::fmt;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{TICK, whole};
use inbox_core::{Error, Result, from_ticks, to_ticks};

#[cfg(feature = "cron")]
use super::cron::Cron;
use crate::engine::options::YEAR;

#[derive(Debug, Clone)]
pub(crate) enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<Cron>),
    /// A rule that another version stored and this build cannot parse.
    Unknown,
}

impl Times {
    pub(super) fn every(interval: Duration) -> Result<Self> {
        if !(TICK..=10 * YEAR).contains(&interval) || interval.subsec_nanos() % 1_000_000 != 0 {
            let reason = "use whole milliseconds, from 1 ms to ten years";
            return Err(Error::invalid("interval", &format!("{interval:?}"), reason));
        }
        Ok(Self::Every(interval))
    }

    #[cfg(feature = "cron")]
    pub(super) fn cron(expression: &str, time_zone: &str) -> Result<Self> {
        Ok(Self::Cron(Box::new(Cron::new(expression, time_zone)?)))
    }

    /// Parses a stored rule, as formatted by `to_string`. Returns [`Self::Unknown`] if that fails.
    pub(crate) fn read(rule: &str) -> Self {
        #[cfg(feature = "cron")]
        if let Some((expression, time_zone)) = rule.rsplit_once(" in ") {
            return Self::cron(expression, time_zone).unwrap_or(Self::Unknown);
        }
        let interval = rule
            .strip_prefix("every ")
            .and_then(|text| humantime::parse_duration(text).ok());
        interval
            .and_then(|interval| Self::every(interval).ok())
            .unwrap_or(Self::Unknown)
    }

    /// If this is a cron expression that probably does not mean what its author intended, returns the explanation.
    pub(crate) fn ambiguity(&self) -> Option<&str> {
        match self {
            Self::Every(_) | Self::Unknown => None,
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.ambiguity.as_deref(),
        }
    }

    /// Returns the first occurrence after `time`, or a time in the far future if there is none.
    pub(super) fn after(&self, time: SystemTime) -> SystemTime {
        let next = match self {
            Self::Every(interval) => from_ticks(to_ticks(time, *interval) + 1, *interval),
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.after(time),
            Self::Unknown => None,
        };
        next.unwrap_or(SystemTime::UNIX_EPOCH + 7_000 * YEAR)
    }

    /// Returns the last occurrence in `first..=end`, and the number of occurrences in that range. `first` must itself
    /// be an occurrence. For a cron expression, the count is capped.
    pub(crate) fn span(&self, first: SystemTime, end: SystemTime) -> (SystemTime, u64) {
        match self {
            Self::Every(interval) => {
                let later = (to_ticks(end, *interval) - to_ticks(first, *interval)).max(0);
                let last = from_ticks(to_ticks(end, *interval), *interval).unwrap_or(first);
                (whole(last).max(first), later.unsigned_abs() + 1)
            }
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.span(first, end),
            Self::Unknown => (first, 1),
        }
    }
}

/// Formats the schedule's rule, such as `every 1h`. This text is part of the stored format: consumers compare it with
/// the stored text to detect a changed schedule. Operators also read it.
impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Every(interval) => write!(f, "every {}", humantime::format_duration(*interval)),
            #[cfg(feature = "cron")]
            Self::Cron(cron) => cron.fmt(f),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}
