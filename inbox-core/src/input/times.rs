//! Parses durations and timestamps.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::text::{MAX_TEXT, check_size, invalid, short, trim};
use crate::error::Result;

/// Parses a duration such as `30d`, `1h 30m` or `6 months`. Units are case-insensitive, except that `m` means minutes
/// and `M` means months.
///
/// # Errors
///
/// Fails if the text is too long, or not a duration.
pub fn duration(text: &str) -> Result<Duration> {
    check_size("the duration", text.len(), MAX_TEXT)?;
    let text = trim(text);
    humantime::parse_duration(text).or_else(|error| {
        let lowered =
            humantime::parse_duration(&text.to_ascii_lowercase()).map_err(|_| invalid(short(&error.to_string())))?;
        // The text parsed only after we lowercased it, so its case is unreliable. In `1H 30M`, for example, the `M`
        // normally means months, but the operator may have meant minutes. Reject it rather than guess.
        reject_ambiguous_m(text)?;
        Ok(lowered)
    })
}

/// Parses a time such as `2026-12-01`, `2026-12-01 14:30` or `2026-12-01T14:30:05.250+01:00`. A time without an offset
/// is in UTC.
///
/// Also accepts a [`duration`] such as `2h`, meaning that long before `now`. The unit `M` is rejected here, because it
/// could mean minutes or months.
///
/// # Errors
///
/// Fails if the text is too long, is neither a time nor a duration, or is a time before 1970.
pub fn time(text: &str, now: SystemTime) -> Result<SystemTime> {
    check_size("the time", text.len(), MAX_TEXT)?;
    let text = trim(text);
    if let Ok(age) = duration(text.trim_end_matches(" ago")) {
        reject_ambiguous_m(text)?;
        return Ok(now.checked_sub(age).unwrap_or(UNIX_EPOCH).max(UNIX_EPOCH));
    }
    timestamp(&text.to_ascii_uppercase())
        .ok_or_else(|| invalid("this is not a time; write one in UTC such as 2026-12-01T14:30, or an age such as 2h"))
}

fn reject_ambiguous_m(text: &str) -> Result<()> {
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(invalid(
            "`M` could mean minutes or months here; write `min` or `months`",
        ));
    }
    Ok(())
}

fn timestamp(text: &str) -> Option<SystemTime> {
    let text = text.trim_end_matches(" UTC").trim_end_matches('Z');
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let (clock, offset) = clock.split_at(clock.find(['+', '-']).unwrap_or(clock.len()));
    let local = parse_utc(date, clock.trim_end())?;
    let Some((sign, offset)) = offset.split_at_checked(1) else {
        return Some(local);
    };
    let offset = parse_utc("1970-01-01", offset)?.duration_since(UNIX_EPOCH).ok()?;
    let time = if sign == "+" {
        local.checked_sub(offset)
    } else {
        local.checked_add(offset)
    };
    time.filter(|time| *time >= UNIX_EPOCH)
}

/// Parses a UTC date and time of day. The minutes and seconds in `clock` are optional.
fn parse_utc(date: &str, clock: &str) -> Option<SystemTime> {
    let missing = "00:00:00".get(clock.len()..).unwrap_or_default();
    if missing.starts_with('0') {
        return None;
    }
    humantime::parse_rfc3339(&format!("{date}T{clock}{missing}Z")).ok()
}
