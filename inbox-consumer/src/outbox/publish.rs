//! [`Sender`]: the path of a batch through a relay.
//!
//! Each destination gets a call of its own. If that takes long, it continues without the worker, so that it holds no
//! other up. The leases in the store keep the order of keys meanwhile.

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
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Span;

use super::destinations::{Admission, Destinations};
use super::settle::Outcomes;
use crate::broker::publisher::Publisher;
use crate::engine::job::Job;
use crate::engine::parts::Parts;
use crate::engine::scheduler::{Batch, Finished, KeyPosition, Load};
use crate::engine::worker::guard::guarded;
use crate::engine::worker::{DueTimes, Worked};
use crate::group::outbox_mark;

/// Calls without a worker can have the messages of this many batches, and this many probes. That limits the memory.
const LATE_BATCHES: usize = 4;
const LATE_PROBES: usize = 500;

/// They can have this many times the bytes of the prefetch.
const LATE_PREFETCHES: usize = 2;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Sender {
    parts: Arc<Parts>,
    publisher: Box<dyn Publisher>,
    destinations: Mutex<Destinations>,
    /// The messages of the calls without a worker.
    late_load: Mutex<Load>,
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
    late_load: Load,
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
            late_load: Mutex::default(),
        }
    }

    /// Keeps the status up to date while no call ends, in an endless loop.
    pub(super) async fn keep_reporting(&self) -> Infallible {
        loop {
            sleep(REPORT_INTERVAL).await;
            let (mut destinations, now) = (self.destinations.lock(), Instant::now());
            destinations.forget_unused(now);
            if self.parts.status.is_idle() {
                destinations.note_idle(now);
            }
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
            let load = sending.late_load;
            let rest = Arc::clone(&self).settle_late(sending.late);
            if self.reserve_late(load) {
                worked.rest = Some(rest.inspect(move |_| *self.late_load.lock() -= load).boxed());
            } else {
                worked.due_times.due.extend(rest.await?.due);
            }
        }
        Ok(worked)
    }

    /// Returns whether calls with these messages may continue without their worker.
    fn reserve_late(&self, load: Load) -> bool {
        let options = &self.parts.options;
        let most_messages = options.batch.saturating_mul(LATE_BATCHES).saturating_add(LATE_PROBES);
        let most_bytes = options.prefetch_bytes.saturating_mul(LATE_PREFETCHES);
        let mut late = self.late_load.lock();
        // A few messages of any size fit, so that a large one does not keep a worker.
        let has_room = late.messages < LATE_BATCHES || (late.messages < most_messages && late.bytes < most_bytes);
        if has_room {
            *late += load;
        }
        has_room
    }

    /// Returns the jobs that may be published, as the broker gets them. Subjects that are known to share a
    /// destination are in one entry.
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
            let destination = self.publisher.destination(&message.subject);
            match subjects.get_mut(destination) {
                Some(jobs) => jobs.push(job),
                None => drop(subjects.insert(destination.to_owned(), vec![job])),
            }
        }
        subjects
    }

    async fn publish_round(self: &Arc<Self>, subjects: BTreeMap<String, Vec<Job>>, sending: &mut Sending) {
        let now = Instant::now();
        let mut calls = FuturesUnordered::new();
        let mut unanswered: BTreeMap<String, (Vec<KeyPosition>, Load)> = BTreeMap::new();
        for (subject, mut jobs) in subjects {
            let admission = self.destinations.lock().admit(&subject, jobs.len(), now);
            let Admission::Postpone { reason, probe } = admission else {
                let positions = jobs.iter().filter_map(KeyPosition::of).collect();
                unanswered.insert(subject.clone(), (positions, jobs.iter().map(Load::of).sum()));
                calls.push(self.call(subject, jobs));
                continue;
            };
            for job in &jobs {
                sending.stop_key_of(job);
            }
            if let Some(probe) = probe {
                sending.late_load += Load::of(&jobs[probe]);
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
        for (subject, (positions, load)) in unanswered {
            sending.late_load += load;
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
                    let reason = first.stored_text().into();
                    this.destinations
                        .lock()
                        .failed(&subject, reason, started.elapsed(), Instant::now());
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
