//! Parsers for argument values. The parsers that the web UI also needs are in `inbox::input`.

use std::net::SocketAddr;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use inbox::{MessageId, input};

/// A message id from the command line, together with the text that the user typed.
#[derive(Clone)]
pub(crate) struct Id {
    /// The id to look up in the store. It is initially parsed from `text` exactly as typed.
    /// [`Session::resolve`](crate::session::Session::resolve) may replace it with another entry of `candidates`, if the
    /// store has a message with that id.
    #[allow(clippy::struct_field_names, reason = "it has no other name")]
    pub(crate) id: MessageId,
    /// Every id that the text could stand for (for example, with quotes or whitespace removed), in lookup order.
    pub(crate) candidates: Vec<MessageId>,
    pub(crate) text: String,
}

impl Id {
    /// Returns the ordered form of this id, or `None` if the typed text does not end in a number or a ULID.
    ///
    /// Ids are normally stored as hashes. A group can opt in to ordered ids, which put the number (17 for `order-17`)
    /// in front of the hash, so that new records are adjacent in the index.
    pub(crate) fn ordered(&self) -> Option<MessageId> {
        input::ordered_form(&self.text, self.id)
    }

    /// Returns a clone that refers to `id`, or an unchanged clone if `id` is `None`.
    pub(crate) fn resolved_to(&self, id: Option<MessageId>) -> Self {
        Self {
            id: id.unwrap_or(self.id),
            ..self.clone()
        }
    }
}

impl FromStr for Id {
    type Err = inbox::Error;

    fn from_str(text: &str) -> inbox::Result<Self> {
        let candidates = input::ids(text)?;
        Ok(Self {
            id: candidates[0],
            candidates,
            text: text.into(),
        })
    }
}

pub(super) fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse()
        .map_err(|_| "write an IP address and a port, such as 127.0.0.1:8080")
}

pub(super) fn age(text: &str) -> Result<Duration, String> {
    let age = input::duration(text).map_err(|error| format!("{error}; write an age such as 30d"))?;
    if age.is_zero() {
        return Err(
            "this would delete all records, and messages that are delivered again would be processed again".into(),
        );
    }
    Ok(age)
}

/// Parses a duration of at least one second.
pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    let duration = input::duration(text).map_err(|error| format!("{error}; write a duration such as 30s"))?;
    if duration < Duration::from_secs(1) {
        return Err("it must be at least 1s".into());
    }
    Ok(duration)
}

pub(super) fn time(text: &str) -> inbox::Result<SystemTime> {
    input::time(text, SystemTime::now())
}

/// Parses a time range, written as `START..END` or `START..`.
pub(super) fn period(text: &str) -> Result<Range<SystemTime>, inbox::BoxError> {
    /// An open-ended range extends this far into the future, because the store's clock may be ahead of ours.
    const OPEN_END_MARGIN: Duration = Duration::from_hours(365 * 24);
    match text
        .split_once("..")
        .ok_or("write START..END or START.., such as 10m..")?
    {
        (start, "") => Ok(time(start)?..SystemTime::now() + OPEN_END_MARGIN),
        (start, end) => Ok(time(start)?..time(end)?),
    }
}
