//! [`Limits`]: the rate limits of a consumer and its routes.
//!
//! A message under the consumer's limit waits in the process, so that the consumer stops fetching. One under the limit of a
//! route must let other routes pass: it waits here briefly, and otherwise in the store's [line](line).

mod limit;
mod line;
mod row;
mod tending;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::{self, answer};
use inbox_core::{Error, ErrorKind, Inbox, Message, Result, Transactions};
use tokio::time::Instant;

use self::limit::{LONGEST_HOLD_HINT, Limit, Standing, Wait};
use self::line::FORMER_REASON;
pub(crate) use self::tending::keep_tending;
use crate::decision::{Again, Decision};
use crate::home::Home;
use crate::job::{Job, Origin, Task};
use crate::options::{Clock, Options, Selector, Step};

pub(crate) struct Limits<S> {
    home: Arc<Home<S>>,
    of_consumer: Option<Limit>,
    of_routes: Option<(Vec<Limit>, Selector<Option<usize>>)>,
    has_steps: bool,
}

impl<S: Transactions> Limits<S> {
    /// Returns `None` if nothing is limited.
    pub(crate) fn new(home: &Arc<Home<S>>, options: &Options) -> Result<Option<Self>> {
        let of_consumer = options
            .rate
            .map(|rate| Limit::new("the consumer".into(), rate))
            .transpose()?;
        let of_routes = options.route_limits.as_ref().map(|(rates, selector)| {
            let limits = rates
                .iter()
                .map(|(route, rate)| Limit::new(format!("the route {route}"), *rate));
            Ok::<_, Error>((limits.collect::<Result<_>>()?, selector.clone()))
        });
        let of_routes = of_routes.transpose()?;
        if (of_consumer.is_none() && of_routes.is_none()) || options.clock == Clock::OfATest {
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
            has_steps: options.step != Step::None,
        }))
    }

    /// Fails if the first shard cannot keep the rows of limits, so that nothing under them would ever run.
    pub(crate) async fn check(&self) -> Result<()> {
        match row::check(&self.home.shards[0]).await {
            Err(error) if !error.is_retryable() => {
                let text = format!("rate limits need the table of checkpoints: {error}");
                Err(Error::new(error.kind(), text).with_source(error))
            }
            checked => checked,
        }
    }

    /// Removes the jobs of a shard's batch that have to wait, and returns what happens to them.
    pub(crate) async fn admit<T>(&self, shard: &Inbox<S>, jobs: &mut Vec<Job<T>>) -> Vec<(Job<T>, Decision)> {
        let limited_keys = self.keys_to_check(jobs);
        let blocked = blocked_keys(shard, &limited_keys).await.unwrap_or(limited_keys);
        let (mut waiting, mut keys) = (Vec::new(), HashSet::new());
        for job in std::mem::take(jobs) {
            let decision = match job.task {
                _ if job.key().is_some_and(|key| keys.contains(key)) => Some(Decision::Again(Again::Unchanged)),
                Task::Handle if blocked.iter().any(|key| job.key() == Some(key)) => Some(Decision::Queue),
                Task::Handle => {
                    let (message, is_prepared) = (job.message(), job.prepared.is_some());
                    self.decide(message, &job.pending.error, job.is_in_line, is_prepared)
                        .await
                }
                _ => None,
            };
            if let Some(decision) = decision {
                keys.extend(job.key().map(str::to_owned));
                waiting.push((job, decision));
            } else {
                jobs.push(job);
            }
        }
        waiting
    }

    /// Returns the keys of deliveries under the limit of a route. One that has to wait for its key must use no run, and no step.
    fn keys_to_check<T>(&self, jobs: &[Job<T>]) -> Vec<String> {
        let is_new =
            |job: &&Job<T>| job.origin != Origin::Store && matches!(job.task, Task::Handle) && job.prepared.is_none();
        let with_key = jobs
            .iter()
            .filter(is_new)
            .filter_map(|job| Some((job.key()?, job.message())));
        let limited = with_key.filter(|(_, message)| self.of_route(message).is_some());
        let mut keys: Vec<String> = limited.map(|(key, _)| key.to_owned()).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns `None` if the message may run now.
    async fn decide(&self, message: &Message, error: &str, has_waited: bool, is_prepared: bool) -> Option<Decision> {
        let of_route = self
            .of_route(message)
            .filter(|limit| !(limit.counts_steps && is_prepared));
        if let Some(limit) = of_route {
            let standing = match has_waited {
                _ if error == limit.reason || error == FORMER_REASON => Standing::Called,
                true => Standing::Waiting,
                false => Standing::New,
            };
            let wait = match self.home.shards[0].store().pending() {
                Some(_) => limit.ask(self.inbox(), standing).await,
                None => limit.ask_here(self.inbox()).await.map(Wait::Here),
            };
            match wait {
                Some(Wait::Here(time)) => return Some(Decision::Again(Again::InLine(time))),
                Some(Wait::InTheStore(hint)) => return Some(Decision::Defer(limit.reason.clone(), hint)),
                None => {}
            }
        }
        let turn = self.of_consumer.as_ref()?.ask_here(self.inbox()).await?;
        if let Some(unused) = of_route {
            unused.give_back().await;
        }
        Some(Decision::Again(Again::After(
            turn.saturating_duration_since(Instant::now()),
        )))
    }

    /// Takes back the runs of a message whose handler has not run, such as a duplicate, unless a step can have used them.
    pub(crate) async fn give_back(&self, message: &Message) {
        let of_route = self.of_route(message).filter(|limit| !limit.counts_steps);
        for limit in of_route
            .into_iter()
            .chain(self.of_consumer.as_ref().filter(|_| !self.has_steps))
        {
            limit.give_back().await;
        }
    }

    /// Holds back all messages under the limit of this one, if it has one. Returns the reason and the hint with which it then waits.
    pub(crate) async fn hold(&self, message: &Message, delay: Duration, why: &str) -> Option<(String, Duration)> {
        let limit = self.of_route(message).or(self.of_consumer.as_ref())?;
        limit.hold(self.inbox()?, delay, why).await;
        Some((limit.reason.clone(), delay.min(LONGEST_HOLD_HINT)))
    }

    fn all(&self) -> impl Iterator<Item = &Limit> {
        self.of_routes
            .iter()
            .flat_map(|(limits, _)| limits)
            .chain(&self.of_consumer)
    }

    fn of_route(&self, message: &Message) -> Option<&Limit> {
        let (limits, selector) = self.of_routes.as_ref()?;
        limits.get(selector.0(message)?)
    }

    /// Returns the shard that has the rows, once that is known.
    fn inbox(&self) -> Option<&Inbox<S>> {
        self.home.known().map(|position| &self.home.shards[position])
    }
}

async fn blocked_keys<S: Transactions>(shard: &Inbox<S>, keys: &[String]) -> Result<Vec<String>> {
    let Some(store) = shard.store().pending().filter(|_| !keys.is_empty()) else {
        return Ok(Vec::new());
    };
    let mut tx = answer(shard, shard.store().begin()).await?;
    let blocked = answer(shard, store.blocked_keys(&mut tx, shard.group(), keys)).await;
    let _ = for_consumers::roll_back(shard, tx).await;
    blocked
}
