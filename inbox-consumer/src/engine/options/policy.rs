//! [`Policy`]: a route's overrides of the consumer's settings, and its limits.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::RetryPolicy;

/// The consumer settings that a route can override.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    pub(crate) attempts: Option<NonZeroU32>,
    /// The initial and maximum retry delay.
    pub(crate) backoff: Option<(Duration, Duration)>,
    pub(crate) handler_timeout: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) overrides: Overrides,
    /// An index into `Policies::concurrency_limits`.
    pub(crate) concurrency_limit: Option<usize>,
    /// An index into `Policies::rate_limits`.
    pub(crate) rate_limit: Option<usize>,
    /// Whether the route has a step, a hook that runs before the transaction.
    ///
    /// If so, the route's rate limit is checked before the step, and not again before the handler. The limit therefore
    /// never makes us discard a finished step's result.
    pub(crate) has_step: bool,
    pub(crate) has_failure_handler: bool,
}

/// The maximum number of a route's messages that run concurrently in one process.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    pub(crate) max_running: usize,
    /// The error text that we store on messages that wait in the store for this limit. We find those messages again by
    /// this exact text, so it must not change between versions.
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
