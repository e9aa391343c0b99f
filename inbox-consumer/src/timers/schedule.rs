//! [`Schedule`]: the times of a recurring message. It does no I/O and reads no clock.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{TICK, check_timer_name, whole};
use inbox_core::{Error, Result, from_ticks, to_ticks};

#[cfg(feature = "cron")]
use super::cron::Cron;
#[cfg(doc)]
use inbox_core::ErrorKind;

/// A run is missed if it is later than this.
const GRACE: Duration = Duration::from_secs(60);

/// The most runs that one transaction enqueues.
const MOST_RUNS: usize = 100;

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
/// To change a schedule, deploy other times under the same name. They hold a minute after the last older process has stopped.
/// To remove it, deploy without it.
#[derive(Debug, Clone)]
#[must_use = "a schedule does nothing until a consumer has it"]
pub struct Schedule {
    name: String,
    times: Times,
    missed: Missed,
}

#[derive(Debug, Clone)]
enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<Cron>),
}

/// What a [`Schedule`] does with the runs that it has missed, because no consumer ran or the group was paused. A run is missed
/// if it could not be enqueued within a minute, or before the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Missed {
    /// All of them run, in order. Use this if each period counts, as for invoices.
    #[default]
    RunAll,
    /// Only the latest time runs. Use this if one run makes up for the others, as for a refresh.
    RunLast,
    /// None of them runs. Use this if a late run does harm, as for a morning mail.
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
        if !(TICK..=10 * crate::options::YEAR).contains(&interval) || interval.subsec_nanos() % 1_000_000 != 0 {
            let why = "use whole milliseconds, from 1 ms to ten years";
            return Err(Error::invalid("interval", &format!("{interval:?}"), why));
        }
        Self::new(name.into(), Times::Every(interval))
    }

    /// Creates a schedule from a cron expression, in a time zone such as `Europe/Berlin` or `UTC`.
    ///
    /// The fields are minute, hour, day of the month, month and day of the week, with optional seconds in front. The day `31`
    /// leaves shorter months out, and `L` is the last day of each month.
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
        Self::new(name.into(), Times::Cron(Box::new(Cron::new(expression, time_zone)?)))
    }

    /// Sets what happens after an outage. The default is [`Missed::RunAll`].
    pub const fn missed(mut self, missed: Missed) -> Self {
        self.missed = missed;
        self
    }

    fn new(name: String, times: Times) -> Result<Self> {
        check_timer_name(&name)?;
        Ok(Self {
            name,
            times,
            missed: Missed::default(),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Describes the times. Consumers notice a change by this text, and operators read it.
    pub(super) fn rule(&self) -> String {
        match &self.times {
            Times::Every(interval) => format!("every {}", humantime::format_duration(*interval)),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.to_string(),
        }
    }

    /// Returns the runs to enqueue among the times from `start` to `now`, and the next time after them.
    pub(super) fn runs(&self, start: SystemTime, now: SystemTime) -> (Vec<SystemTime>, Option<SystemTime>) {
        let mut next = self.first_from(start);
        let mut runs = Vec::new();
        if self.missed == Missed::RunAll {
            while let Some(time) = next.filter(|time| *time <= now && runs.len() < MOST_RUNS) {
                runs.push(time);
                next = self.first_from(time + TICK);
            }
        } else if let Some(first) = next.filter(|first| *first <= now) {
            let last = self.last_until(now).unwrap_or(first).max(first);
            runs.extend((self.missed == Missed::RunLast || now <= last + GRACE).then_some(last));
            next = self.first_from(last + TICK);
        }
        (runs, next)
    }

    /// Returns the first time that is not before `start`.
    fn first_from(&self, start: SystemTime) -> Option<SystemTime> {
        match &self.times {
            Times::Every(interval) => from_ticks(to_ticks(whole(start) - TICK, *interval) + 1, *interval),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.first_from(start),
        }
    }

    fn last_until(&self, end: SystemTime) -> Option<SystemTime> {
        match &self.times {
            Times::Every(interval) => from_ticks(to_ticks(end, *interval), *interval),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.last_until(end),
        }
    }
}
