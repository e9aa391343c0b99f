//! Time conversions. BSON dates have millisecond precision.

use std::time::{Duration, SystemTime};

use inbox_core::{duration_to_ticks, from_ticks, to_ticks};
use mongodb::bson::{Bson, DateTime, bson};

const MICROSECOND: Duration = Duration::from_micros(1);

fn millis(duration: Duration) -> i64 {
    duration_to_ticks(duration, Duration::from_millis(1))
}

pub(crate) fn later(time: DateTime, by: Duration) -> DateTime {
    DateTime::from_millis(time.timestamp_millis().saturating_add(millis(by)))
}

pub(crate) fn earlier(time: DateTime, by: Duration) -> DateTime {
    DateTime::from_millis(time.timestamp_millis().saturating_sub(millis(by)))
}

pub(crate) fn age(time: DateTime, now: DateTime) -> Duration {
    let age = now.to_system_time().duration_since(time.to_system_time());
    age.unwrap_or_default()
}

/// Returns an aggregation expression for the server's current time plus `delay`.
pub(crate) fn from_now(delay: Duration) -> Bson {
    bson!({ "$add": ["$$NOW", millis(delay)] })
}

pub(crate) fn to_micros(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND)
}

pub(crate) fn from_micros(micros: i64) -> SystemTime {
    from_ticks(micros, MICROSECOND).unwrap_or(SystemTime::UNIX_EPOCH)
}
