//! [`Policy`]: a route's overrides of the consumer's settings, and its limits.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::for_consumers::queue::Owner;

use super::retries::Retries;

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
    /// An index into `Policies::limited_routes`. Set if the route has either limit.
    pub(crate) limited_route: Option<usize>,
    /// Whether the route has a step, a hook that runs before the transaction.
    ///
    /// If so, the route's rate limit is checked before the step, and not again before the handler. The limit therefore
    /// never makes us discard a finished step's result.
    pub(crate) has_step: bool,
    pub(crate) has_failure_handler: bool,
}

/// A route that has a rate limit or a concurrency limit.
///
/// A job that the limits cannot start soon moves to a lane that the route owns, once. The due jobs in those lanes are the
/// route's *backlog*. Dequeues take from the backlog only what the limits have room for.
#[derive(Debug, Clone)]
pub(crate) struct LimitedRoute {
    /// The owner of the route's lanes.
    pub(crate) owner: Owner,
    /// An index into `Policies::concurrency_limits`.
    pub(crate) concurrency_limit: Option<usize>,
    /// An index into `Policies::rate_limits`.
    pub(crate) rate_limit: Option<usize>,
}

impl Overrides {
    pub(crate) const fn retry(&self, mut policy: Retries) -> Retries {
        if let Some(attempts) = self.attempts {
            policy = policy.with_attempts(attempts);
        }
        if let Some((initial, max)) = self.backoff {
            policy = policy.with_pauses(initial, max);
        }
        policy
    }
}
