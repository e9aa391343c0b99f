//! [`Limits`]: the rate limits of a consumer and its routes.
//!
//! A message under the consumer's limit waits in the process, so that the consumer stops fetching. One under the limit of a
//! route must let other routes pass: it waits here briefly, and otherwise in the store.

mod limit;
mod row;

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::{Error, Inbox, Message, Result, Transactions};

pub(crate) use self::limit::Rate;
use self::limit::{Limit, Wait};
use crate::decision::{Again, Decision};
use crate::job::{Job, Task};
use crate::options::{Clock, Options, Selector};

/// The limits of routes, each with the description of its route. The selector returns the place of a message's limit.
pub(crate) type RouteLimits = (Vec<(String, Rate)>, Selector<Option<usize>>);

pub(crate) struct Limits<S> {
    /// The first shard, which has the rows.
    inbox: Inbox<S>,
    of_consumer: Option<Limit>,
    of_routes: Option<(Vec<Limit>, Selector<Option<usize>>)>,
}

impl<S: Transactions> Limits<S> {
    /// Returns `None` if nothing is limited.
    pub(crate) fn new(inbox: &Inbox<S>, options: &Options) -> Result<Option<Self>> {
        let of_consumer = options.rate.map(|rate| Limit::new("the consumer", rate)).transpose()?;
        let of_routes = options.route_limits.as_ref().map(|(rates, selector)| {
            let limits = rates
                .iter()
                .map(|(route, rate)| Limit::new(&format!("the route {route}"), *rate));
            Ok::<_, Error>((limits.collect::<Result<_>>()?, selector.clone()))
        });
        let of_routes = of_routes.transpose()?;
        if (of_consumer.is_none() && of_routes.is_none()) || options.clock == Clock::OfATest {
            return Ok(None);
        }
        inbox.store().checkpoints().ok_or_else(row::unsupported)?;
        Ok(Some(Self {
            inbox: inbox.clone(),
            of_consumer,
            of_routes,
        }))
    }

    /// Removes the jobs that have to wait, and returns what happens to them.
    pub(crate) async fn admit<T>(&self, jobs: &mut Vec<Job<T>>) -> Vec<(Job<T>, Decision)> {
        let (mut waiting, mut keys) = (Vec::new(), HashSet::new());
        for job in std::mem::take(jobs) {
            let decision = match job.task {
                _ if job.key().is_some_and(|key| keys.contains(key)) => Some(Decision::Again(Again::Unchanged)),
                Task::Handle => self.decide(job.message(), job.prepared.is_some()).await,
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

    /// Returns `None` if the message may run now.
    async fn decide(&self, message: &Message, is_prepared: bool) -> Option<Decision> {
        let of_route = self
            .of_route(message)
            .filter(|limit| !(limit.counts_steps && is_prepared));
        if let Some(limit) = of_route {
            if !limit.try_run(&self.inbox).await {
                let wait = match self.inbox.store().pending() {
                    Some(_) => limit.wait().await,
                    None => Wait::Here(limit.wait_here().await),
                };
                return Some(match wait {
                    Wait::Here(time) => Decision::Again(Again::InLine(time)),
                    Wait::InTheStore(delay) => Decision::Defer(delay),
                });
            }
        }
        let limit = self.of_consumer.as_ref()?;
        if limit.try_run(&self.inbox).await {
            return None;
        }
        if let Some(unused) = of_route {
            unused.give_back().await;
        }
        let delay = limit
            .wait_here()
            .await
            .saturating_duration_since(tokio::time::Instant::now());
        Some(Decision::Again(Again::After(delay)))
    }

    /// Takes back the runs of a message for which no code of the application has run, such as a duplicate.
    pub(crate) async fn give_back(&self, message: &Message) {
        for limit in self.of_route(message).into_iter().chain(&self.of_consumer) {
            limit.give_back().await;
        }
    }

    /// Holds back all messages under the limit of this one. Returns `false` if it has none.
    pub(crate) async fn hold(&self, message: &Message, delay: Duration) -> bool {
        let Some(limit) = self.of_route(message).or(self.of_consumer.as_ref()) else {
            return false;
        };
        limit.hold(&self.inbox, delay).await;
        true
    }

    fn of_route(&self, message: &Message) -> Option<&Limit> {
        let (limits, selector) = self.of_routes.as_ref()?;
        limits.get(selector.0(message)?)
    }
}
