//! [`RateLimits`]: the rate limits of a consumer and its routes.
//!
//! A message throttled by the consumer-wide limit waits in memory, which makes the consumer stop fetching. A message
//! throttled by a route's limit must not block other routes, so it waits in memory only briefly, and otherwise in the
//! store's [backlog](crate::engine::options::policy::LimitedRoute).

mod background;
mod bucket;
mod limit;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::for_consumers::state::GroupState;
use inbox_core::{Error, ErrorKind, InboxStore, Result, Transactions};
use tokio::time::Instant;

pub(crate) use self::background::LimitTasks;
use self::limit::{RateLimit, Wait};
use crate::engine::job::Job;
use crate::engine::job::decision::{Decision, Requeue};
use crate::engine::options::policy::Policy;
use crate::engine::options::{Options, StepMode, TimeSource, Until};
use crate::engine::parts::rate_limiter::RateLimiter;
use crate::engine::planner::{Allowance, Rates};
use crate::engine::store::AnyInbox;
use crate::group::home::Home;
use crate::stored_texts::CONSUMER_SCOPE;

pub(crate) struct RateLimits {
    home: Arc<Home>,
    consumer_limit: Option<RateLimit>,
    route_limits: Vec<RateLimit>,
    has_steps: bool,
    until: Until,
}

impl RateLimits {
    /// Returns `None` if no rate limits apply.
    pub(crate) fn new(home: &Arc<Home>, options: &Options) -> Result<Option<Self>> {
        let consumer_limit = options
            .rate
            .map(|rate| RateLimit::new(CONSUMER_SCOPE.into(), rate))
            .transpose()?;
        let new_limit = |(scope, rate): &(String, _)| RateLimit::new(scope.clone(), *rate);
        let route_limits: Vec<RateLimit> = options
            .policies
            .rate_limits
            .iter()
            .map(new_limit)
            .collect::<Result<_>>()?;
        if (consumer_limit.is_none() && route_limits.is_empty()) || options.time == TimeSource::Manual {
            return Ok(None);
        }
        if home.shards[0].store().checkpoints().is_none() {
            let text = "this store does not support rate limits; it must implement `InboxStore::checkpoints`";
            return Err(Error::new(ErrorKind::Unsupported, text));
        }
        Ok(Some(Self {
            home: Arc::clone(home),
            consumer_limit,
            route_limits,
            has_steps: options.step != StepMode::None,
            until: options.until,
        }))
    }

    /// Checks at startup that the store has a usable table for rate limit state. Without that table, rate-limited
    /// messages would never run. Only the first shard is checked.
    pub(crate) async fn check(&self) -> Result<()> {
        match GroupState::of(&self.home.shards[0]).check_limits().await {
            Err(error) if !error.is_retryable() => {
                let text = format!("rate limits need the table of checkpoints: {error}");
                Err(Error::new(error.kind(), text).with_source(error))
            }
            checked => checked,
        }
    }

    fn all(&self) -> impl Iterator<Item = &RateLimit> {
        self.route_limits.iter().chain(&self.consumer_limit)
    }

    fn route_limit(&self, policy: Option<&Policy>) -> Option<&RateLimit> {
        self.route_limits.get(policy?.rate_limit?)
    }

    /// Returns `None` if `limit` lets the job run now, and counts that run against the limit. Otherwise, returns how
    /// the job should wait so that it does not block other routes.
    async fn check_route_limit(&self, limit: &RateLimit, job: &Job) -> Option<Decision> {
        let wait = match self.home.shards[0].store().pending() {
            Some(_) => limit.check(self.inbox(), job.class.is_from_backlog).await?,
            None => Wait::InProcess(limit.check_in_process(self.inbox()).await?),
        };
        Some(match wait {
            Wait::InProcess(run_at) => Decision::Requeue(Requeue::RateLimited(run_at)),
            Wait::InStore => Decision::Backlog,
        })
    }

    /// Returns `None` if the consumer-wide limit lets the job run now, and counts that run against the limit.
    /// Otherwise, returns how the job should wait.
    ///
    /// The job normally waits in memory, since any other message that we could fetch would be throttled too. The
    /// exception is a job whose long wait would keep a draining consumer from stopping.
    async fn check_consumer_limit(&self, limit: &RateLimit, job: &Job) -> Option<Decision> {
        if self.until == Until::Drained && job.prepared.is_none() && limit.has_long_wait() {
            return self.check_route_limit(limit, job).await;
        }
        let run_at = limit.check_in_process(self.inbox()).await?;
        Some(Decision::Requeue(Requeue::After(time_until(run_at))))
    }

    /// Returns the inbox of the shard that stores the rate limit state, or `None` if we do not know that shard yet.
    fn inbox(&self) -> Option<&AnyInbox> {
        self.home.known().map(|shard_index| &self.home.shards[shard_index])
    }
}

#[async_trait]
impl RateLimiter for RateLimits {
    async fn decide(&self, job: &Job) -> Option<Decision> {
        let has_consumed_permit = |policy: &Policy| policy.has_step && job.prepared.is_some();
        let route_limit = self.route_limit(job.policy.as_deref().filter(|policy| !has_consumed_permit(policy)));
        if let Some(limit) = route_limit {
            if let Some(decision) = self.check_route_limit(limit, job).await {
                return Some(decision);
            }
        }
        let decision = self.check_consumer_limit(self.consumer_limit.as_ref()?, job).await?;
        if let Some(unused) = route_limit {
            unused.refund().await;
        }
        Some(decision)
    }

    async fn refund(&self, policy: Option<&Policy>) {
        let route_limit = self.route_limit(policy.filter(|policy| !policy.has_step));
        for limit in route_limit
            .into_iter()
            .chain(self.consumer_limit.as_ref().filter(|_| !self.has_steps))
        {
            limit.refund().await;
        }
    }

    async fn hold(&self, policy: Option<&Policy>, delay: Duration, reason: &str) -> bool {
        let limit = self.route_limit(policy).or(self.consumer_limit.as_ref());
        let Some((limit, inbox)) = limit.zip(self.inbox()) else {
            return false;
        };
        limit.hold(inbox, delay, reason).await;
        true
    }

    fn allowances(&self) -> Rates {
        let allowance = |limit: &RateLimit| Allowance {
            runs_soon: limit.runs_soon(),
            has_long_wait: limit.has_long_wait(),
        };
        Rates {
            consumer: self.consumer_limit.as_ref().map(allowance),
            routes: self.route_limits.iter().map(allowance).collect(),
        }
    }
}

fn time_until(time: Instant) -> Duration {
    time.saturating_duration_since(Instant::now())
}
