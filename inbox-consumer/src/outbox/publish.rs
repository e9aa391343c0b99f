//! [`Sender`]: the path of a batch through a relay.
//!
//! Each subject gets a call of its own. If that takes long, it continues without the worker, so no destination holds another
//! one up. The leases in the store keep the order of keys meanwhile.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use inbox_core::for_consumers::meter;
use inbox_core::{BoxError, Error, ErrorKind, Message, PendingMessage, Result};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Span;

use super::destinations::{Admission, Destinations};
use super::settle::Outcomes;
use crate::broker::publisher::Publisher;
use crate::engine::job::Job;
use crate::engine::parts::Parts;
use crate::engine::scheduler::{Batch, Finished, KeyPosition};
use crate::engine::worker::guard::guarded;
use crate::engine::worker::{DueTimes, Worked};
use crate::group::outbox_mark;

/// This many batches can have calls without a worker. That limits the memory.
const LATE_BATCHES: usize = 4;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Sender {
    parts: Arc<Parts>,
    publisher: Box<dyn Publisher>,
    destinations: Mutex<Destinations>,
    late_batches: Arc<Semaphore>,
}

/// The answer to one call.
struct Confirmations {
    subject: String,
    results: Vec<(Job, Result<()>)>,
}

/// What has become of the messages of a batch so far.
#[derive(Default)]
struct Sending {
    outcomes: Outcomes,
    /// The calls that the worker does not wait for.
    late: JoinSet<Confirmations>,
    /// The first message of each key that has no confirmation. The later ones are not published.
    unsettled: Vec<KeyPosition>,
    stopped_keys: HashSet<String>,
}

impl Sending {
    fn stop_key_of(&mut self, job: &Job) {
        self.stop_key(KeyPosition::of(job));
    }

    fn stop_key(&mut self, position: Option<KeyPosition>) {
        self.unsettled
            .extend(position.filter(|position| self.stopped_keys.insert(position.key().to_owned())));
    }

    fn receive(&mut self, reply: Confirmations) {
        for (job, result) in reply.results {
            let Err(error) = result else {
                self.outcomes.confirmed.push(job);
                continue;
            };
            self.stop_key_of(&job);
            if is_rejection(&error) {
                self.outcomes.rejected.push((job, error));
            } else {
                self.outcomes.postpone(job, &error.stored_text().into());
                self.outcomes.outage = Some(error);
            }
        }
    }
}

impl Sender {
    pub(super) fn new(parts: Arc<Parts>, publisher: Box<dyn Publisher>) -> Self {
        Self {
            parts,
            publisher,
            destinations: Mutex::new(Destinations::new(Instant::now())),
            late_batches: Arc::new(Semaphore::new(LATE_BATCHES)),
        }
    }

    /// Keeps the status up to date while no call ends, in an endless loop.
    pub(super) async fn keep_reporting(&self) -> Infallible {
        loop {
            sleep(REPORT_INTERVAL).await;
            let (mut destinations, now) = (self.destinations.lock(), Instant::now());
            destinations.forget_unused(now);
            destinations.report(&self.parts.broker_health, now);
        }
    }

    /// Publishes outside any transaction, in rounds with one message per ordering key, so that none can overtake one that
    /// fails. Then settles the batch.
    pub(super) async fn send(self: Arc<Self>, Batch { jobs, reservation }: Batch) -> Result<Worked> {
        let (started, mut sending) = (Instant::now(), Sending::default());
        for round in rounds(jobs) {
            let subjects = self.by_subject(round, &mut sending);
            self.publish_round(subjects, &mut sending).await;
        }
        let mut finished = Finished::new(reservation, started.elapsed());
        finished.unsettled = sending.unsettled;
        let mut worked = Worked {
            postponed: Vec::new(),
            finished,
            due_times: sending.outcomes.settle(&self.parts, &self.destinations).await?,
            rest: None,
        };
        if !sending.late.is_empty() {
            let permit = Arc::clone(&self.late_batches).try_acquire_owned();
            let rest = self.settle_late(sending.late);
            match permit {
                Ok(permit) => worked.rest = Some(rest.inspect(|_| drop(permit)).boxed()),
                Err(_) => worked.due_times.due.extend(rest.await?.due),
            }
        }
        Ok(worked)
    }

    /// Returns the jobs that may be published, as the broker gets them.
    fn by_subject(&self, round: Vec<Job>, sending: &mut Sending) -> BTreeMap<String, Vec<Job>> {
        let mut subjects: BTreeMap<String, Vec<Job>> = BTreeMap::new();
        let (now, is_running) = (Instant::now(), !self.parts.shutdown.is_cancelled());
        for mut job in round {
            // After a lost lease, another relay may be publishing the same key.
            let is_leased = self.parts.shards[0].leases.ends(job.message().lease(), now).is_some();
            if !is_running || !is_leased || job.key().is_some_and(|key| sending.stopped_keys.contains(key)) {
                sending.stop_key_of(&job);
                sending.outcomes.unsent.push(job);
                continue;
            }
            let message = &mut job.pending.message;
            message.headers.remove(PendingMessage::ORIGINAL_PAYLOAD_HEADER);
            outbox_mark::remove(message);
            match subjects.get_mut(&message.subject) {
                Some(jobs) => jobs.push(job),
                None => drop(subjects.insert(message.subject.clone(), vec![job])),
            }
        }
        subjects
    }

    async fn publish_round(self: &Arc<Self>, subjects: BTreeMap<String, Vec<Job>>, sending: &mut Sending) {
        let now = Instant::now();
        let mut calls = FuturesUnordered::new();
        let mut unanswered: BTreeMap<String, Vec<KeyPosition>> = BTreeMap::new();
        for (subject, mut jobs) in subjects {
            let admission = self.destinations.lock().admit(&subject, jobs.len(), now);
            let Admission::Postpone { reason, probe } = admission else {
                unanswered.insert(subject.clone(), jobs.iter().filter_map(KeyPosition::of).collect());
                calls.push(self.call(subject, jobs));
                continue;
            };
            for job in &jobs {
                sending.stop_key_of(job);
            }
            if let Some(probe) = probe {
                sending.late.spawn(self.call(subject, vec![jobs.remove(probe)]));
            }
            for job in jobs {
                sending.outcomes.postpone(job, &reason);
            }
        }

        let deadline = now + self.destinations.lock().patience();
        while let Ok(Some(reply)) = timeout_at(deadline, calls.next()).await {
            unanswered.remove(&reply.subject);
            sending.receive(reply);
        }
        for (subject, positions) in unanswered {
            self.destinations.lock().is_slow(&subject, now);
            for position in positions {
                sending.stop_key(Some(position));
            }
        }
        for call in calls {
            sending.late.spawn(call);
        }
    }

    /// Publishes the messages of one subject, and notes how its destination has done.
    fn call(self: &Arc<Self>, subject: String, jobs: Vec<Job>) -> BoxFuture<'static, Confirmations> {
        let this = Arc::clone(self);
        Box::pin(async move {
            let started = Instant::now();
            let results = this
                .publish(&jobs.iter().map(|job| job.message()).collect::<Vec<_>>())
                .await;
            let failures = results
                .iter()
                .map(|result| result.as_ref().err().filter(|error| !is_rejection(error)));
            match failures.collect::<Option<Vec<_>>>().as_deref() {
                Some([first, ..]) => {
                    this.destinations
                        .lock()
                        .failed(&subject, first.stored_text().into(), Instant::now());
                }
                _ => this.destinations.lock().worked(&subject),
            }
            if results.iter().any(Result::is_ok) {
                this.destinations.lock().confirmed_after(started.elapsed());
            }
            let results = jobs.into_iter().zip(results).collect();
            Confirmations { subject, results }
        })
    }

    /// Returns one result per message, even if the publisher hangs, panics or miscounts.
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let _time = meter::time(self.parts.shards[0].inbox.group(), "prepare");
        let call = async { Ok(self.publisher.publish(messages).await) };
        let cause: BoxError = match guarded(self.parts.options.handler_timeout, "", Span::none(), call).await {
            Ok(results) if results.len() == messages.len() => return results,
            Ok(results) => format!("it returned {} results for {} messages", results.len(), messages.len()).into(),
            Err(error) => error,
        };
        vec![Err(Error::new(ErrorKind::Broker, "the publisher failed").with_source(cause)); messages.len()]
    }

    /// Settles the messages of late calls as their answers arrive.
    async fn settle_late(self: Arc<Self>, mut late: JoinSet<Confirmations>) -> Result<DueTimes> {
        let mut due_times = DueTimes::default();
        while let Some(first) = late.join_next().await {
            let mut sending = Sending::default();
            // A call catches its panics, and only the end of the runtime cancels it.
            for reply in [first]
                .into_iter()
                .chain(std::iter::from_fn(|| late.try_join_next()))
                .flatten()
            {
                sending.receive(reply);
            }
            let settled = sending.outcomes.settle(&self.parts, &self.destinations).await?;
            due_times.due.extend(settled.due);
            due_times.quiet = settled.quiet;
        }
        Ok(due_times)
    }
}

fn is_rejection(error: &Error) -> bool {
    error.kind() == ErrorKind::InvalidInput
}

/// The first round has the first job of each key and those without a key, the next one the second jobs, and so on.
fn rounds(jobs: Vec<Job>) -> Vec<Vec<Job>> {
    let mut rounds = Vec::new();
    let mut last_rounds = HashMap::new();
    for job in jobs {
        let round = job.key().map_or(0, |key| {
            *last_rounds
                .entry(key.to_owned())
                .and_modify(|last| *last += 1)
                .or_insert(0)
        });
        if round == rounds.len() {
            rounds.push(Vec::new());
        }
        rounds[round].push(job);
    }
    rounds
}
