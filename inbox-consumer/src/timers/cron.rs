//! [`Cron`]: a cron expression in a time zone.

use std::fmt;
use std::time::{Duration, SystemTime};

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use inbox_core::{Error, Result, from_ticks, to_ticks};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

#[derive(Debug, Clone)]
pub(super) struct Cron {
    expression: croner::Cron,
    zone: TimeZone,
    /// Both, as the application has written them.
    text: String,
}

impl Cron {
    pub(super) fn new(expression: &str, time_zone: &str) -> Result<Self> {
        let invalid = |why: &dyn fmt::Display| {
            let why = format!("{why}; write minute, hour, day, month and weekday, as in \"0 3 * * *\"");
            Error::invalid("cron expression", expression, why)
        };
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        // As in cron itself, a list such as `30 2,14 * * *` names fixed times, so that none of them is lost in spring.
        let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let unknown = |_| Error::invalid("time zone", time_zone, "use a name such as Europe/Berlin or UTC");
        let cron = Self {
            expression: parser.parse(expression).map_err(|error| invalid(&error))?,
            zone: TimeZone::get(time_zone).map_err(unknown)?,
            text: format!("{expression} in {time_zone}"),
        };
        match cron.first_from(SystemTime::UNIX_EPOCH) {
            Some(_) => Ok(cron),
            None => Err(invalid(&"it never matches")),
        }
    }

    /// Returns the first time that is not before `start`.
    pub(super) fn first_from(&self, start: SystemTime) -> Option<SystemTime> {
        let before = self.second_of(start - Duration::from_nanos(1))?;
        time_of(&self.expression.find_next_occurrence(&before, false).ok()?)
    }

    pub(super) fn last_until(&self, end: SystemTime) -> Option<SystemTime> {
        let last = self.expression.find_previous_occurrence(&self.second_of(end)?, true);
        time_of(&last.ok()?)
    }

    fn second_of(&self, time: SystemTime) -> Option<ZonedDateTime> {
        let second = Timestamp::from_second(to_ticks(time, Duration::from_secs(1))).ok()?;
        Some(second.to_zoned_datetime(self.zone.clone()))
    }
}

fn time_of(time: &ZonedDateTime) -> Option<SystemTime> {
    from_ticks(time.timestamp().as_second(), Duration::from_secs(1))
}

impl fmt::Display for Cron {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
