//! Errors by which a handler chooses the time of the next attempt.

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use super::{BoxError, Error, ErrorKind};

/// When a handler wants to see its message again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Delay {
    /// See [`Error::retry_after`].
    Retry(Duration),
    /// See [`Error::postpone`].
    Postpone(Duration),
    /// See [`Error::hold_back`].
    HoldBack(Duration),
}

/// Carries the delay as a source, so that it is also found behind the application's error types.
#[derive(Debug)]
struct Delayed {
    delay: Delay,
    cause: BoxError,
}

impl Error {
    /// Creates an error for a handler to return when it knows how long the next attempt should wait. A consumer uses
    /// `delay` instead of its backoff. **The attempt counts**, so a short delay soon makes a dead letter. For a rate
    /// limit, such as the HTTP status 429, use [`hold_back`](Self::hold_back).
    ///
    /// Outside a consumer, this is an ordinary error of the handler.
    pub fn retry_after(delay: Duration, cause: impl Into<BoxError>) -> Self {
        Self::delayed(Delay::Retry(delay), cause.into())
    }

    /// Creates an error for a handler to return when it is too early for a message. A consumer rolls back, and runs the
    /// message again after `delay`. **This is no attempt**, so it can go on for ever, and the message keeps blocking
    /// its ordering key. Operators see `reason` as its error.
    ///
    /// Outside a consumer, this is an ordinary error of the handler.
    pub fn postpone(delay: Duration, reason: impl Into<BoxError>) -> Self {
        Self::delayed(Delay::Postpone(delay), reason.into())
    }

    /// Like [`postpone`](Self::postpone), but also holds back all other messages under the same rate limit, in all
    /// processes of the group. That is the limit of the message's route, or else that of its consumer. Return it for
    /// the HTTP status 429.
    ///
    /// Without a rate limit, only this message waits, and the consumer logs a warning.
    pub fn hold_back(delay: Duration, reason: impl Into<BoxError>) -> Self {
        Self::delayed(Delay::HoldBack(delay), reason.into())
    }

    /// Returns the delay that this error, or one of its causes, asks for.
    pub fn delay(&self) -> Option<Delay> {
        self.downcast_ref::<Delayed>().map(|delayed| delayed.delay)
    }

    fn delayed(delay: Delay, cause: BoxError) -> Self {
        Self::new(ErrorKind::Handler, cause.to_string()).with_source(Delayed { delay, cause })
    }
}

impl fmt::Display for Delayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl StdError for Delayed {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.cause)
    }
}
