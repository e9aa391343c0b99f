//! [`Schedule`]: defines when a recurring message is due. Does no I/O and reads no clock.

#[cfg(feature = "cron")]
mod cron;
pub(super) mod plan;
mod times;

use std::time::Duration;

#[cfg(doc)]
use inbox_core::ErrorKind;
use inbox_core::Result;
use inbox_core::for_consumers::timers::check_timer_name;

pub(crate) use self::times::Times;

/// Defines when a recurring message is due. Declare it with [`Routes::schedule`](crate::Routes::schedule).
///
/// ```
/// use std::time::Duration;
/// use inbox_consumer::{Missed, Schedule};
///
/// let hourly = Schedule::every("refresh-prices", Duration::from_secs(3600))?.missed(Missed::RunLast);
/// # Ok::<_, inbox_core::Error>(())
/// ```
///
/// Each run's effect happens once, however many processes declare the schedule. Runs execute in order and never
/// overlap, but a dead letter does not block later runs. The first run is the first occurrence after a consumer starts
/// with the schedule.
///
/// To change a schedule, deploy the new definition under the same name. While old and new processes run side by side,
/// the times of both definitions apply. While no process is running, the definition that was in use last determines
/// which runs are missed.
///
/// To remove a schedule, deploy without it, and then [cancel](inbox_core::operators::TimerRequest::Cancel) it with
/// `inbox timers cancel`. Otherwise, the store keeps the schedule, and if it returns, the runs in between count as
/// missed.
#[derive(Debug, Clone)]
#[must_use = "a schedule does nothing until a consumer has it"]
pub struct Schedule {
    name: String,
    times: Times,
    missed: Missed,
    pub(crate) at_most_one_waiting: bool,
}

/// How a [`Schedule`] handles missed occurrences.
///
/// An occurrence is missed if no consumer that declares the schedule could work at the time: none was running, the
/// store was down, or an operator had paused them. Every skipped occurrence is logged and counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Missed {
    /// Runs every missed occurrence, in order. Use this if each period matters, as with invoices.
    #[default]
    RunAll,
    /// Runs only the latest missed occurrence. Use this if one run makes up for the others, as with a refresh.
    RunLast,
    /// Skips all missed occurrences, except the latest if it is less than a minute old. Use this if a late run does
    /// harm, as with a morning email.
    Skip,
}

impl Schedule {
    /// Creates a schedule that runs at every multiple of `interval` since 1970-01-01 (UTC). An hourly schedule
    /// therefore runs on the hour, and restarts do not shift it. Its messages have `name` as their subject.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `interval` is not a whole number of milliseconds between 1 ms and ten
    /// years, or if `name` is blank, is longer than 255 bytes or contains a control character.
    pub fn every(name: impl Into<String>, interval: Duration) -> Result<Self> {
        Self::new(name.into(), Times::every(interval)?)
    }

    /// Creates a schedule from a cron expression, in a time zone such as `Europe/Berlin` or `UTC`.
    ///
    /// The fields are minute, hour, day of the month, month and day of the week, optionally preceded by seconds.
    ///
    /// - Day `31` skips shorter months. Use `L` for the last day of each month.
    /// - Ranges can wrap around, as in `22-2` and `FRI-MON`.
    /// - If both a day and a weekday are given, the schedule runs when either matches. To require both, put `+` before
    ///   the weekday.
    ///
    /// The consumer warns at startup about expressions that are probably mistakes, such as `*/90` in the minute field.
    ///
    /// A fixed time such as `30 2 * * *` runs exactly once on the day of a daylight saving time change. If the clock
    /// skips 2:30, the schedule runs at the end of the skipped hour. If 2:30 occurs twice, it runs the first time. A
    /// time with `*` or a step, such as `30 * * * *`, runs whenever the local clock matches.
    ///
    /// ```
    /// let monthly = inbox_consumer::Schedule::cron("invoices", "0 3 L * *", "Europe/Berlin")?;
    /// # Ok::<_, inbox_core::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the expression is invalid, is longer than 4,096 bytes or never matches,
    /// or if the time zone is unknown. The name has the same rules as for [`every`](Self::every).
    #[cfg(feature = "cron")]
    pub fn cron(name: impl Into<String>, expression: &str, time_zone: &str) -> Result<Self> {
        // Not in `Times::cron`, which also reads stored rules. An earlier version may have stored a longer one.
        const MAX_BYTES: usize = 4_096;
        if expression.len() > MAX_BYTES {
            let why = format!("it is longer than {MAX_BYTES} bytes; use ranges and steps instead of lists");
            return Err(inbox_core::Error::invalid("cron expression", expression, why));
        }
        Self::new(name.into(), Times::cron(expression, time_zone)?)
    }

    /// Sets how to handle occurrences that were missed during an outage. The default is [`Missed::RunAll`].
    pub const fn missed(mut self, missed: Missed) -> Self {
        self.missed = missed;
        self
    }

    /// Skips an occurrence if the previous run is still waiting to start or to be retried, so that a slow or failing
    /// handler does not build up stale runs. If several occurrences are due at once, only the latest can run.
    pub const fn at_most_one_waiting(mut self) -> Self {
        self.at_most_one_waiting = true;
        self
    }

    fn new(name: String, times: Times) -> Result<Self> {
        check_timer_name(&name)?;
        Ok(Self {
            name,
            times,
            missed: Missed::default(),
            at_most_one_waiting: false,
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) const fn times(&self) -> &Times {
        &self.times
    }
}
