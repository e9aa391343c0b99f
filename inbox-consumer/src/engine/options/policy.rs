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
    pub(crate) concurrency_limit: Option<usize>,
    /// The same for its rate limit.
    pub(crate) rate_limit: Option<usize>,
    /// Whether its limit counts the step. The handler is then free, so that no result of a step is thrown away.
    pub(crate) has_step: bool,
}

/// The most messages of a route that run at once in one process.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    pub(crate) max_running: usize,
    /// The error of the messages that wait for it in the store. It is part of the stored format.
    pub(crate) reason: String,
}

impl Overrides {
    pub(crate) const fn retry(&self, mut policy: RetryPolicy) -> RetryPolicy {
        if let Some(attempts) = self.attempts {
            policy = policy.with_attempts(attempts);
        }
        if let Some((initial, max)) = self.backoff {
            policy = policy.with_pauses(initial, max);
        }
        policy
    }
}
