//! [`RateLimiter`]: the workers' interface to rate limits.

use std::time::Duration;

use async_trait::async_trait;

use crate::engine::job::Job;
use crate::engine::job::decision::Decision;
use crate::engine::options::policy::Policy;

#[async_trait]
pub(crate) trait RateLimiter: Send + Sync {
    /// Consumes a permit and returns `None` if the message may run now. Otherwise, returns how the message should wait.
    async fn decide(&self, job: &Job) -> Option<Decision>;

    /// Refunds the permits of a message whose handler did not run, such as a duplicate. Permits that a pre-transaction
    /// step may have used are not refunded.
    async fn refund(&self, policy: Option<&Policy>);

    /// Suspends the rate limit that applies to `policy` for `delay`, holding back all messages under that limit.
    /// Returns the wait reason and fallback delay to store for the message that requested the hold, or `None` if no
    /// limit applies.
    async fn hold(&self, policy: Option<&Policy>, delay: Duration, reason: &str) -> Option<(String, Duration)>;
}
