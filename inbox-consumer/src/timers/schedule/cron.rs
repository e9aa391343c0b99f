//! [`Cron`]: a cron expression in a time zone.

use std::fmt;
use std::time::{Duration, SystemTime};

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use inbox_core::{Error, Result, from_ticks, to_ticks};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// The maximum number of occurrences that `span` counts, so that it does not block the thread for too long.
const MAX_COUNTED: u64 = 100_000;

const ADVICE: &str =
    "write minute, hour, day, month and weekday, as in \"0 3 * * *\", with optional seconds in front and no year";

const MONTHS: &[&str] = &[
    "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC",
];
const WEEKDAYS: &[&str] = &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];

/// The six fields, of which the first is optional.
const FIELDS: [Field; 6] = [
    Field::new("second", 0, 59, &[]),
    Field::new("minute", 0, 59, &[]),
    Field::new("hour", 0, 23, &[]),
    Field::new("day", 1, 31, &[]),
    Field::new("month", 1, 12, MONTHS),
    Field::new("weekday", 0, 6, WEEKDAYS),
];

#[derive(Debug, Clone)]
pub(crate) struct Cron {
    expression: croner::Cron,
    zone: TimeZone,
    /// The expression and time zone as the application wrote them.
    text: String,
    pub(super) ambiguity: Option<String>,
}

impl Cron {
    pub(super) fn new(expression: &str, time_zone: &str) -> Result<Self> {
        let invalid = |reason: &dyn fmt::Display| Error::invalid("cron expression", expression, reason.to_string());
        let unknown = |_| Error::invalid("time zone", time_zone, "use a name such as Europe/Berlin or UTC");
        let cron = Self {
            expression: parse(expression).map_err(|reason| invalid(&reason))?,
            zone: TimeZone::get(time_zone).map_err(unknown)?,
            text: format!("{expression} in {time_zone}"),
            ambiguity: ambiguity(expression),
        };
        match cron.after(SystemTime::UNIX_EPOCH) {
            Some(_) => Ok(cron),
            None => Err(invalid(&format!("it never matches; {ADVICE}"))),
        }
    }

    /// Returns the first occurrence after `time`.
    pub(super) fn after(&self, time: SystemTime) -> Option<SystemTime> {
        to_system_time(
            &self
                .expression
                .find_next_occurrence(&self.to_zoned(time)?, false)
                .ok()?,
        )
    }

    /// Returns the last occurrence in `first..=end`, and the number of occurrences in that range (at most
    /// [`MAX_COUNTED`]).
    pub(super) fn span(&self, first: SystemTime, end: SystemTime) -> (SystemTime, u64) {
        let (mut last, mut count) = (first, 1);
        while let Some(time) = self.after(last).filter(|time| *time <= end) {
            if count == MAX_COUNTED {
                return (self.last_until(end).unwrap_or(time), count);
            }
            last = time;
            count += 1;
        }
        (last, count)
    }

    fn last_until(&self, end: SystemTime) -> Option<SystemTime> {
        let last = self.expression.find_previous_occurrence(&self.to_zoned(end)?, true);
        to_system_time(&last.ok()?)
    }

    fn to_zoned(&self, time: SystemTime) -> Option<ZonedDateTime> {
        let second = Timestamp::from_second(to_ticks(time, Duration::from_secs(1))).ok()?;
        Some(second.to_zoned_datetime(self.zone.clone()))
    }
}

fn to_system_time(time: &ZonedDateTime) -> Option<SystemTime> {
    from_ticks(time.timestamp().as_second(), Duration::from_secs(1))
}

impl fmt::Display for Cron {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses a cron expression. If `croner` rejects it, rewrites our syntax extensions, such as `22-2`, and tries again.
///
/// An expression that uses an extension is rejected if it is probably a mistake, like `*/90` for minutes. In standard
/// syntax, such a mistake only causes a warning at startup, because existing applications may already rely on it.
fn parse(expression: &str) -> Result<croner::Cron, String> {
    let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
    // When daylight saving time skips an hour, `croner` makes up for a lost run only if it has a "fixed time". Like
    // classic cron, count a list such as `30 2,14 * * *` as fixed too, so that its 2:30 run is not lost.
    let parser = parser.fixed_time_rule(FixedTimeRule::NoWildcard);
    if let Ok(standard) = parser.build().parse(expression) {
        return Ok(standard);
    }
    let mut rewritten = Vec::new();
    for (field, text) in fields(expression) {
        let entries: Result<Vec<String>, String> = text.split(',').map(|entry| field.rewrite(entry)).collect();
        rewritten.push(entries?.join(","));
    }
    let rewritten = if rewritten.is_empty() {
        expression.into()
    } else {
        rewritten.join(" ")
    };
    let parsed = parser.sloppy_ranges(true).build().parse(&rewritten);
    let parsed = parsed.map_err(|error| format!("{error}; {ADVICE}"))?;
    ambiguity(expression).map_or(Ok(parsed), Err)
}

/// If the expression probably does not mean what its author intended, returns an explanation and a suggested fix.
fn ambiguity(expression: &str) -> Option<String> {
    let fields = fields(expression);
    let [.., (_, day), _, (_, weekday)] = &fields[..] else {
        return None;
    };
    let is_any = |text: &str| matches!(text.split(',').next(), Some("*" | "?"));
    let is_number = |entry: &str| entry.starts_with(|first: char| first.is_ascii_digit());
    if day == "?" && weekday.split([',', '-']).any(is_number) {
        return Some("Sunday is 0 here, but 1 in Quartz; write the weekday's name, as in FRI, FRIL or FRI#3".into());
    }
    if !is_any(day) && !is_any(weekday) && !weekday.starts_with('+') {
        let text = "with a day and a weekday, it runs when either matches; write + before the weekday to demand both, or declare \
                    two schedules";
        return Some(text.into());
    }
    let field_ambiguity = |(field, text): &(&Field, String)| text.split(',').find_map(|entry| field.ambiguity(entry));
    fields.iter().find_map(field_ambiguity)
}

/// Pairs each field definition with its uppercased text. Returns an empty list unless the expression has five or six
/// fields.
fn fields(expression: &str) -> Vec<(&'static Field, String)> {
    let texts: Vec<String> = expression.split_whitespace().map(str::to_uppercase).collect();
    match texts.len() {
        5 => FIELDS[1..].iter().zip(texts).collect(),
        6 => FIELDS.iter().zip(texts).collect(),
        _ => Vec::new(),
    }
}

struct Field {
    name: &'static str,
    first: usize,
    last: usize,
    /// The names of the field's values, such as `JAN` or `SUN`. Empty for purely numeric fields.
    names: &'static [&'static str],
}

impl Field {
    const fn new(name: &'static str, first: usize, last: usize, names: &'static [&'static str]) -> Self {
        Self {
            name,
            first,
            last,
            names,
        }
    }

    fn value(&self, text: &str) -> Option<usize> {
        let named = self.names.iter().position(|name| *name == text);
        named.map(|index| self.first + index).or_else(|| text.parse().ok())
    }

    /// Splits a wrap-around range such as `22-2` into two ranges. `croner` wraps only weekdays, and only if they are
    /// numbered as in Quartz.
    fn rewrite(&self, entry: &str) -> Result<String, String> {
        if entry.starts_with("L-") {
            return Err(format!(
                "{entry} is not supported; write L for the last day, or a range such as 25-31 and let the handler choose the day"
            ));
        }
        let (prefix, rest) = entry.split_at(usize::from(entry.starts_with('+')));
        let (range, step) = rest.split_once('/').unwrap_or((rest, "1"));
        let ends = range
            .split_once('-')
            .and_then(|(start, end)| self.value(start).zip(self.value(end)));
        match ends.filter(|(start, end)| end < start && *start <= self.last) {
            None => Ok(entry.into()),
            Some((start, end)) if step == "1" => Ok(format!("{prefix}{start}-{},{}-{end}", self.last, self.first)),
            Some(_) => Err(format!(
                "{entry} wraps around with a step; list its values, as in 22,0,2"
            )),
        }
    }

    fn ambiguity(&self, entry: &str) -> Option<String> {
        let (start, step) = entry.split_once('/')?;
        let (step, size): (usize, _) = (step.parse().ok()?, self.last - self.first + 1);
        // A step starts over when the field wraps around: `*/45` runs at minutes 0 and 45, not every 45 minutes. Warn
        // if the step exceeds the number of values (`size`) or does not divide it evenly. The odd sizes, 31 days and 7
        // weekdays, need not divide evenly, because almost no step does and users expect that.
        let is_uneven = step > size || (size % 2 == 0 && size.checked_rem(step)? != 0);
        (is_uneven && !start.contains('-')).then(|| {
            format!(
                "the {name} has only {size} values, after which {entry} begins again, so its runs are not always {step} {name}s \
                 apart; list the values, or use `Schedule::every`",
                name = self.name
            )
        })
    }
}
