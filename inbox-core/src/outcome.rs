//! [`Outcome`], the result of processing a message, which says whether the message may be acknowledged.

use crate::claim::{InFlight, Processed};

/// The result of processing a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "do not acknowledge a message that is in flight"]
pub enum Outcome<T> {
    /// The handler ran, and its changes are committed. Contains the handler's return value.
    Processed(T),
    /// The message was already processed, so the handler did not run.
    Duplicate(Processed),
    /// Another consumer is processing the message, so the handler did not run. Do not acknowledge the message: if the
    /// other consumer fails, the broker must deliver it again.
    InFlight(InFlight),
}

impl<T> Outcome<T> {
    /// Returns `true` if the message has been processed, now or earlier, and can be acknowledged.
    pub const fn may_acknowledge(&self) -> bool {
        matches!(self, Self::Processed(_) | Self::Duplicate(_))
    }

    /// Converts the handler's return value with `f`.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Self::Processed(value) => Outcome::Processed(f(value)),
            Self::Duplicate(processed) => Outcome::Duplicate(processed),
            Self::InFlight(in_flight) => Outcome::InFlight(in_flight),
        }
    }
}
