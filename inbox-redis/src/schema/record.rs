//! Encodes and parses the value of a message's deduplication record. The value is the time at which the message was
//! recorded, optionally followed by a hash of its payload (the fingerprint):
//!
//! `2026-12-01T04:00:00.123456Z payload=FINGERPRINT`
//!
//! After a commit in which a command failed, a script appends ` unfinished`.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, Fingerprint, Processed, Result};

/// The unit of timestamps in scripts and sorted set scores.
pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

/// The text that follows the timestamp in a schema version 1 record.
pub(crate) const V1_CLAIM: &str = " claim=";

/// Returns the value of a record without a fingerprint.
pub(crate) fn at(time: SystemTime) -> String {
    let mut value = String::with_capacity("2026-12-01T04:00:00.123456Z".len());
    let _ = write!(value, "{}", humantime::format_rfc3339_micros(time));
    value
}

pub(crate) fn with_fingerprint(value: &str, fingerprint: Option<Fingerprint>) -> String {
    match fingerprint {
        Some(fingerprint) => format!("{value} payload={fingerprint}"),
        None => value.into(),
    }
}

/// Returns a record value with its timestamp replaced by `time`.
pub(crate) fn with_time(value: &str, time: SystemTime) -> String {
    match value.split_once(' ') {
        Some((_, fingerprint)) => format!("{} {fingerprint}", at(time)),
        None => at(time),
    }
}

/// Parses the value of a record.
pub(crate) fn read(key: &str, value: &str) -> Result<Processed> {
    let unfinished = value.strip_suffix(" unfinished");
    let value = unfinished.unwrap_or(value);
    let (time, fingerprint) = match value.split_once(" payload=") {
        Some((time, fingerprint)) => (time, Some(Uuid::try_parse(fingerprint))),
        None => (value, None),
    };
    let time = time.split_once(V1_CLAIM).map_or(time, |(time, _)| time);
    match (humantime::parse_rfc3339(time), fingerprint.transpose()) {
        (Ok(time), Ok(fingerprint)) => {
            let fingerprint = fingerprint.map(|uuid| Fingerprint::from_bytes(uuid.into_bytes()));
            let mut processed = Processed::new(Some(time), fingerprint);
            processed.is_unfinished = unfinished.is_some();
            Ok(processed)
        }
        _ => Err(Error::new(
            ErrorKind::Schema,
            format!("the key {key} does not contain a record; use a prefix that no other program uses"),
        )),
    }
}

/// Converts the reply to `TIME`.
pub(crate) fn time((seconds, micros): (u64, u64)) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros)
}
