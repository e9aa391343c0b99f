//! [`RateLimiter`]: the workers' interface to rate limits.

use std::time::Duration;

use async_trait::async_trait;

use crate::engine::job::Job;
use crate::engine::job::decision::Decision;
use crate::engine::options::policy::Policy;
use crate::engine::planner::Rates;

#[async_trait]
pub(crate) trait RateLimiter: Send + Sync {
    /// Returns `None` if the rate limits let the message run now, and counts the run against them. Otherwise, returns
    /// how the message should wait.
    async fn decide(&self, job: &Job) -> Option<Decision>;

    /// Gives back the rate limit permits of a message whose handler did not run, such as a duplicate.
    ///
    /// Skips a limit that also covers a step (a hook that runs before the transaction), because the step may already
    /// have done the rate-limited work.
    async fn refund(&self, policy: Option<&Policy>);

    /// Stops all messages under a rate limit for `delay`, at a handler's request. Uses the route's limit from `policy`,
    /// or else the consumer's limit. Returns `false` if there is neither.
    async fn hold(&self, policy: Option<&Policy>, delay: Duration, reason: &str) -> bool;

    /// Returns what the limits allow in the next moments.
    fn allowances(&self) -> Rates;
}
