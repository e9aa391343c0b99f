//! The values of options. `inbox::input` reads those that the page also has.

use std::net::SocketAddr;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use inbox::{MessageId, input};

/// A message id, and the text that the user wrote.
#[derive(Clone)]
pub(crate) struct Id {
    /// The id of the exact text, until [`Session::resolve`](crate::session::Session::resolve) finds a better one.
    #[allow(clippy::struct_field_names, reason = "it has no other name")]
    pub(crate) id: MessageId,
    /// All ids that the text can mean.
    pub(crate) candidates: Vec<MessageId>,
    pub(crate) text: String,
}

impl Id {
    /// Returns the id that the same message has in a group with ordered ids.
    pub(crate) fn ordered(&self) -> Option<MessageId> {
        input::ordered_form(&self.text, self.id)
    }

    /// Returns this text with the id that it has turned out to mean, if any.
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

/// Reads a duration of at least one second.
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

/// Reads `START..END` or `START..`.
pub(super) fn period(text: &str) -> Result<Range<SystemTime>, inbox::BoxError> {
    /// The store's clock may be ahead of this machine's.
    const OPEN_END_MARGIN: Duration = Duration::from_hours(365 * 24);
    match text
        .split_once("..")
        .ok_or("write START..END or START.., such as 10m..")?
    {
        (start, "") => Ok(time(start)?..SystemTime::now() + OPEN_END_MARGIN),
        (start, end) => Ok(time(start)?..time(end)?),
    }
}
