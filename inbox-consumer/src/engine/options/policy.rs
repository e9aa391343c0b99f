//! [`Policy`]: what the messages of a route get instead of the consumer's settings.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::RetryPolicy;

/// The settings that a route can have as well as a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    pub(crate) attempts: Option<NonZeroU32>,
    /// The first and the longest pause.
    pub(crate) backoff: Option<(Duration, Duration)>,
    pub(crate) handler_timeout: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) overrides: Overrides,
    /// The position of its cap among those of all routes.
    pub(crate) cap: Option<usize>,
    /// The same for its rate limit.
    pub(crate) limit: Option<usize>,
    /// Whether its limit counts the step. The handler is then free, so that no result of a step is thrown away.
    pub(crate) has_step: bool,
}

/// The most messages of a route that run at once in one process.
#[derive(Debug)]
pub(crate) struct Cap {
    pub(crate) most: usize,
    /// The error of the messages that wait for it in the store. It is part of the stored format.
    pub(crate) reason: String,
}

impl Overrides {
    pub(crate) const fn retry(&self, mut usual: RetryPolicy) -> RetryPolicy {
        if let Some(attempts) = self.attempts {
            usual = usual.with_attempts(attempts);
        }
        if let Some((first, longest)) = self.backoff {
            usual = usual.with_pauses(first, longest);
        }
        usual
    }
}
