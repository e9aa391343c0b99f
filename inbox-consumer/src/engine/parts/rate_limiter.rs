//! [`RateLimiter`]: what the workers need of rate limits.

use std::time::Duration;

use async_trait::async_trait;

use crate::engine::job::Job;
use crate::engine::job::decision::Decision;
use crate::engine::options::policy::Policy;

#[async_trait]
pub(crate) trait RateLimiter: Send + Sync {
    /// Returns `None` if the message may run now, and otherwise how it waits.
    async fn decide(&self, job: &Job) -> Option<Decision>;

    /// Takes back the runs of a message whose handler has not run, such as a duplicate, unless a step can have used them.
    async fn refund(&self, policy: Option<&Policy>);

    /// Holds back all messages under the limit of one with this policy, if it has one. Returns the reason and the fallback delay
    /// with which that message then waits in the store.
    async fn hold(&self, policy: Option<&Policy>, delay: Duration, reason: &str) -> Option<(String, Duration)>;
}
