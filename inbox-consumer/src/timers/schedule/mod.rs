//! [`Schedule`]: the times of a recurring message. It does no I/O and reads no clock.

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

/// The times of a recurring message. Declare it with [`Routes::schedule`](crate::Routes::schedule).
///
/// ```
/// use std::time::Duration;
/// use inbox_consumer::{Missed, Schedule};
///
/// let hourly = Schedule::every("refresh-prices", Duration::from_secs(3600))?.missed(Missed::RunLast);
/// # Ok::<_, inbox_core::Error>(())
/// ```
///
/// The effect of each run happens once, however many processes declare the schedule. Its runs keep their order and do not
/// overlap, but a dead letter holds none back. The first is the next time after a consumer has started with the schedule.
///
/// To change a schedule, deploy other times under the same name. Each version's times count while a process of it runs, and
/// those of the last one also during an outage. To remove a schedule, deploy without it.
#[derive(Debug, Clone)]
#[must_use = "a schedule does nothing until a consumer has it"]
pub struct Schedule {
    name: String,
    times: Times,
    missed: Missed,
    pub(crate) at_most_one_waiting: bool,
}

/// What a [`Schedule`] does with the times that it has missed, because no consumer that declares it could work then: none ran,
/// the store was down, or an operator had paused them. Each time that gets no run is logged and counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Missed {
    /// All of them run, in order. Use this if each period counts, as for invoices.
    #[default]
    RunAll,
    /// Only the latest time runs. Use this if one run makes up for the others, as for a refresh.
    RunLast,
    /// None of them runs, except that the latest does if it is less than a minute ago. Use this if a late run does harm, as for a morning mail.
    Skip,
}

impl Schedule {
    /// Creates a schedule whose times are the multiples of `interval` since 1970-01-01 (UTC). So an hourly one runs on the hour,
    /// and a restart does not shift it. Its messages have `name` as their subject.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] unless `interval` is a whole number of milliseconds, from 1 ms to ten years. Also if
    /// `name` is blank, has more than 255 bytes, or contains a control character.
    pub fn every(name: impl Into<String>, interval: Duration) -> Result<Self> {
        Self::new(name.into(), Times::every(interval)?)
    }

    /// Creates a schedule from a cron expression, in a time zone such as `Europe/Berlin` or `UTC`.
    ///
    /// The fields are minute, hour, day of the month, month and day of the week, with optional seconds in front. The day `31`
    /// leaves shorter months out, and `L` is the last day of each month. A range can wrap around, as `22-2` and `FRI-MON` do.
    /// With both a day and a weekday, either is enough, unless the weekday begins with `+`. A consumer warns at its start if
    /// the expression probably does not mean what it seems to, such as `*/90` for the minute.
    ///
    /// When the clocks change, a fixed time such as `30 2 * * *` runs once: at the end of a skipped hour, or in the first pass of
    /// a repeated one. With `*` or a step in the time, such as `30 * * * *`, it runs whenever the clock shows such a time.
    ///
    /// ```
    /// let monthly = inbox_consumer::Schedule::cron("invoices", "0 3 L * *", "Europe/Berlin")?;
    /// # Ok::<_, inbox_core::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the expression is invalid or never matches, or if the time zone is unknown. The
    /// name has the same rules as for [`every`](Self::every).
    #[cfg(feature = "cron")]
    pub fn cron(name: impl Into<String>, expression: &str, time_zone: &str) -> Result<Self> {
        Self::new(name.into(), Times::cron(expression, time_zone)?)
    }

    /// Sets what happens after an outage. The default is [`Missed::RunAll`].
    pub const fn missed(mut self, missed: Missed) -> Self {
        self.missed = missed;
        self
    }

    /// Skips each time at which the last run still waits, for its turn or for a retry. So a handler that is slow, or keeps
    /// failing, leaves no pile of stale runs. Of several times that are due together, only the latest can run.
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
