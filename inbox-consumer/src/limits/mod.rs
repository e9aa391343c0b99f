//! [`Limits`]: the rate limits of a consumer and its routes.
//!
//! A message under the consumer's limit waits in the process, so that the consumer stops fetching. One under the limit of a
//! route must let other routes pass: it waits here briefly, and otherwise in the store's [backlog](crate::engine::backlog).

mod background;
mod limit;
mod row;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use inbox_core::for_consumers::state::GroupState;
use inbox_core::{Error, ErrorKind, InboxStore, Result, Transactions};
use tokio::time::Instant;

pub(crate) use self::background::LimitTasks;
use self::limit::{LONGEST_FALLBACK_OF_A_HOLD, Limit, Wait, Waited};
use crate::engine::job::decision::{Again, Decision};
use crate::engine::job::{Job, Place};
use crate::engine::options::policy::Policy;
use crate::engine::options::{Options, StepMode, TimeSource};
use crate::engine::parts::limiter::Limiter;
use crate::engine::store::AnyInbox;
use crate::group::home::Home;
use crate::stored_texts::{CONSUMER_SCOPE, FORMER_REASON, WAITS_FOR_ITS_TURN};

pub(crate) struct Limits {
    home: Arc<Home>,
    of_consumer: Option<Limit>,
    of_routes: Vec<Limit>,
    has_steps: bool,
}

impl Limits {
    /// Returns `None` if nothing is limited.
    pub(crate) fn new(home: &Arc<Home>, options: &Options) -> Result<Option<Self>> {
        let of_consumer = options
            .rate
            .map(|rate| Limit::new(CONSUMER_SCOPE.into(), rate))
            .transpose()?;
        let of_route = |(scope, rate): &(String, _)| Limit::new(scope.clone(), *rate);
        let of_routes: Vec<Limit> = options.policies.limits.iter().map(of_route).collect::<Result<_>>()?;
        if (of_consumer.is_none() && of_routes.is_empty()) || options.time == TimeSource::Manual {
            return Ok(None);
        }
        if home.shards[0].store().checkpoints().is_none() {
            let text = "this store has no rate limits; ask its author to implement `InboxStore::checkpoints`";
            return Err(Error::new(ErrorKind::Unsupported, text));
        }
        Ok(Some(Self {
            home: Arc::clone(home),
            of_consumer,
            of_routes,
            has_steps: options.step != StepMode::None,
        }))
    }

    /// Fails if the first shard cannot keep the rows of limits, so that nothing under them would ever run.
    pub(crate) async fn check(&self) -> Result<()> {
        match GroupState::of(&self.home.shards[0]).check_limits().await {
            Err(error) if !error.is_retryable() => {
                let text = format!("rate limits need the table of checkpoints: {error}");
                Err(Error::new(error.kind(), text).with_source(error))
            }
            checked => checked,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Limit> {
        self.of_routes.iter().chain(&self.of_consumer)
    }

    fn of_route(&self, policy: Option<&Policy>) -> Option<&Limit> {
        self.of_routes.get(policy?.limit?)
    }

    /// Uses up a run of a limit, or says how the message waits so that others can pass.
    async fn ask_route(&self, limit: &Limit, job: &Job) -> Option<Decision> {
        let wait = match self.home.shards[0].store().pending() {
            Some(_) => limit.ask(self.inbox(), waited(limit, job)).await?,
            None => Wait::Here(limit.ask_here(self.inbox()).await?),
        };
        Some(match wait {
            Wait::Here(turn) if job.waits_in() == Place::Store => {
                Decision::Later(WAITS_FOR_ITS_TURN.into(), until(turn))
            }
            Wait::Here(turn) => Decision::Again(Again::RateLimited(turn)),
            Wait::InTheStore(fallback_delay) => Decision::Defer(limit.reason.clone(), fallback_delay),
        })
    }

    /// The same for the consumer's limit, which no message can pass.
    async fn ask_consumer(&self, limit: &Limit, job: &Job) -> Option<Decision> {
        if job.waits_in() == Place::Store {
            return self.ask_route(limit, job).await;
        }
        let turn = limit.ask_here(self.inbox()).await?;
        Some(Decision::Again(Again::After(until(turn))))
    }

    /// Returns the shard that has the rows, once that is known.
    fn inbox(&self) -> Option<&AnyInbox> {
        self.home.known().map(|position| &self.home.shards[position])
    }
}

#[async_trait]
impl Limiter for Limits {
    async fn decide(&self, job: &Job) -> Option<Decision> {
        let has_used_its_run = |policy: &Policy| policy.has_step && job.prepared.is_some();
        let of_route = self.of_route(job.policy.as_deref().filter(|policy| !has_used_its_run(policy)));
        if let Some(limit) = of_route {
            if let Some(decision) = self.ask_route(limit, job).await {
                return Some(decision);
            }
        }
        let decision = self.ask_consumer(self.of_consumer.as_ref()?, job).await?;
        if let Some(unused) = of_route {
            unused.give_back().await;
        }
        Some(decision)
    }

    async fn give_back(&self, policy: Option<&Policy>) {
        let of_route = self.of_route(policy.filter(|policy| !policy.has_step));
        for limit in of_route
            .into_iter()
            .chain(self.of_consumer.as_ref().filter(|_| !self.has_steps))
        {
            limit.give_back().await;
        }
    }

    async fn hold(&self, policy: Option<&Policy>, delay: Duration, why: &str) -> Option<(String, Duration)> {
        let limit = self.of_route(policy).or(self.of_consumer.as_ref())?;
        limit.hold(self.inbox()?, delay, why).await;
        Some((limit.reason.clone(), delay.min(LONGEST_FALLBACK_OF_A_HOLD)))
    }
}

fn until(time: Instant) -> Duration {
    time.saturating_duration_since(Instant::now())
}

fn waited(limit: &Limit, job: &Job) -> Waited {
    let error = job.stored_error();
    let has_waited = match job.place {
        Place::Any => job.has_awaited_its_turn(),
        Place::Process => true,
        // Otherwise, it would move between the backlogs of its cap and its limits.
        Place::Store => error.wait_reason().is_some(),
    };
    if error.waits_for(&limit.reason) || error.waits_for(FORMER_REASON) {
        Waited::InTheBacklog
    } else if has_waited {
        Waited::Here
    } else {
        Waited::NotYet
    }
}
