//! Converts times to and from whole ticks since 1970, for stores that keep times as numbers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts a time to the number of whole ticks since 1970-01-01 (UTC), rounded down. Times before 1970 result in
/// negative numbers.
///
/// Saturates at `i64::MIN` or `i64::MAX` if the time is out of range.
///
/// ```
/// use std::time::{Duration, UNIX_EPOCH};
/// use inbox_core::{from_ticks, to_ticks};
///
/// const MICROSECOND: Duration = Duration::from_micros(1);
/// let time = UNIX_EPOCH + Duration::from_millis(1_765_095_600_123);
/// assert_eq!(to_ticks(time, MICROSECOND), 1_765_095_600_123_000);
/// assert_eq!(from_ticks(1_765_095_600_123_000, MICROSECOND), Some(time));
/// ```
pub fn to_ticks(time: SystemTime, tick: Duration) -> i64 {
    let distance = |duration: Duration| i128::try_from(duration.as_nanos()).unwrap_or(i128::MAX);
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(since) => distance(since),
        Err(before) => -distance(before.duration()),
    };
    let ticks = nanos.div_euclid(distance(tick).max(1));
    let limit = if ticks < 0 { i64::MIN } else { i64::MAX };
    i64::try_from(ticks).unwrap_or(limit)
}

/// Converts a number of ticks since 1970-01-01 (UTC) to a time, as the inverse of [`to_ticks`]. Returns `None` if the
/// time cannot be represented.
pub fn from_ticks(ticks: i64, tick: Duration) -> Option<SystemTime> {
    let nanos = u128::from(ticks.unsigned_abs()).checked_mul(tick.as_nanos())?;
    let seconds = u64::try_from(nanos / NANOS_PER_SECOND).ok()?;
    let distance = Duration::new(seconds, u32::try_from(nanos % NANOS_PER_SECOND).ok()?);
    if ticks < 0 {
        UNIX_EPOCH.checked_sub(distance)
    } else {
        UNIX_EPOCH.checked_add(distance)
    }
}

/// Converts a duration to whole ticks, rounded down. The result is capped at 100 years, so that stores can add it to a
/// timestamp without overflow.
pub fn duration_to_ticks(duration: Duration, tick: Duration) -> i64 {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
    to_ticks(UNIX_EPOCH + duration.min(CENTURY), tick)
}

/// Converts a duration to microseconds. The result is capped at 100 years, so that an SQL database can add it to a
/// timestamp without overflow.
pub fn duration_to_micros(duration: Duration) -> i64 {
    duration_to_ticks(duration, Duration::from_micros(1))
}

const NANOS_PER_SECOND: u128 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const TICKS: [Duration; 4] = [
        Duration::from_nanos(1),
        Duration::from_micros(1),
        Duration::from_millis(1),
        Duration::from_secs(1),
    ];

    #[test]
    fn whole_ticks_round_trip() {
        for tick in TICKS {
            for ticks in [0, 1, -1, 1_765_095_600, -62_135_596_800, 4_611_686_018_427_387] {
                let time = from_ticks(ticks, tick).unwrap();
                assert_eq!(to_ticks(time, tick), ticks, "{tick:?}");
            }
        }
    }

    #[test]
    fn partial_ticks_are_rounded_down() {
        let (micro, nano) = (Duration::from_micros(1), Duration::from_nanos(1));
        assert_eq!(to_ticks(UNIX_EPOCH + 5 * micro - nano, micro), 4);
        assert_eq!(to_ticks(UNIX_EPOCH + 5 * micro + nano, micro), 5);
        assert_eq!(to_ticks(UNIX_EPOCH - nano, micro), -1);
    }

    #[test]
    fn times_out_of_range_are_clamped() {
        let far = from_ticks(i64::MAX, Duration::from_secs(1));
        if let Some(far) = far {
            assert_eq!(to_ticks(far, Duration::from_nanos(1)), i64::MAX);
        }
        assert_eq!(from_ticks(i64::MAX, Duration::MAX), None);
        assert_eq!(from_ticks(i64::MIN, Duration::MAX), None);
        // A tick of zero counts as one nanosecond.
        assert_eq!(to_ticks(UNIX_EPOCH + Duration::from_nanos(7), Duration::ZERO), 7);
    }
}
