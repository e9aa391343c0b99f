//! [`Sender`]: publishes a relay's batches.
//!
//! Each destination gets its own publish call. A slow call is *detached*: it continues in the background, so that it
//! does not block the worker or other destinations. Its messages stay leased meanwhile, so the store hands out no later
//! message with the same ordering key.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use inbox_core::for_consumers::meter;
use inbox_core::store::internal::LogThrottle;
use inbox_core::{BoxError, Error, ErrorKind, Message, PendingMessage, Result};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Span;

use super::destinations::{Admission, Destinations};
use super::failure::{Failure, failure_as, may_wait_for_destination, warn_missing};
use super::settle::Outcomes;
use crate::broker::publisher::Publisher;
use crate::broker::{SUBJECT_HEADER, follow_up_mark};
use crate::engine::job::Job;
use crate::engine::parts::Parts;
use crate::engine::planner::DueTimes;
use crate::engine::planner::missing_destinations::is_in_lane;
use crate::engine::scheduler::{Batch, FinishedBatch, KeyPosition, Load};
use crate::engine::worker::WorkerOutput;
use crate::engine::worker::guard::guarded;
use crate::group::outbox_mark;

/// Limits the memory held by [detached](self) publish calls. Together, those calls may hold about this many full
/// batches of messages, plus [`MAX_DETACHED_PROBES`] messages.
const MAX_DETACHED_BATCHES: usize = 4;
/// Extra room in the background for [probes](super::destinations), which hold one message each.
const MAX_DETACHED_PROBES: usize = 500;

/// The byte limit for [detached](self) publish calls, as a multiple of `prefetch_bytes`.
const DETACHED_BYTES_FACTOR: usize = 2;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

const MISSING_WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Sender {
    parts: Arc<Parts>,
    publisher: Box<dyn Publisher>,
    destinations: Mutex<Destinations>,
    /// The number and total size of the messages in [detached](self) publish calls.
    detached_load: Mutex<Load>,
    missing_warnings: LogThrottle,
}

/// The per-message results of one publish call.
struct Confirmations {
    subject: String,
    results: Vec<(Job, Result<()>)>,
}

/// The progress of a batch that is being published.
#[derive(Default)]
struct BatchState {
    outcomes: Outcomes,
    /// Slow publish calls and probes, which continue in the background.
    detached: JoinSet<Confirmations>,
    detached_load: Load,
    /// For each ordering key, the first message that the broker has not confirmed. Later messages with that key must
    /// not be published.
    unsettled: Vec<KeyPosition>,
    blocked_keys: HashSet<String>,
}

impl BatchState {
    fn block_key_of(&mut self, job: &Job) {
        self.block_key(KeyPosition::of(job));
    }

    fn block_key(&mut self, position: Option<KeyPosition>) {
        self.unsettled
            .extend(position.filter(|position| self.blocked_keys.insert(position.key().to_owned())));
    }

    fn receive(&mut self, reply: Confirmations) {
        for (job, result) in reply.results {
            let Err(error) = result else {
                self.outcomes.confirmed.push(job);
                continue;
            };
            self.block_key_of(&job);
            match Failure::of(&job, &error) {
                Failure::Rejected => self.outcomes.rejected.push((job, error)),
                Failure::NoDestination => {
                    (self.outcomes).wait_for_destination(job, &reply.subject, &error.stored_text().into());
                }
                Failure::Outage => {
                    self.outcomes.postpone(job, &error.stored_text().into());
                    self.outcomes.outage = Some(error);
                }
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
            detached_load: Mutex::default(),
            missing_warnings: LogThrottle::default(),
        }
    }

    /// Periodically refreshes the broker health status and the gauge of missing destinations, so that they stay current
    /// even when no publish call completes.
    pub(super) async fn report_loop(&self) -> Infallible {
        let (group, mut gauge) = (self.parts.shards[0].inbox.group(), None);
        loop {
            sleep(REPORT_INTERVAL).await;
            let mut missing = self.parts.missing_destinations.lock();
            missing.evict_expired(Instant::now());
            gauge = (missing.any()).then(|| gauge.take().unwrap_or_else(|| meter::missing_destination(group)));
            drop(missing);

            let (mut destinations, now) = (self.destinations.lock(), Instant::now());
            destinations.evict_expired(now);
            if self.parts.status.is_idle() {
                destinations.record_idle(now);
            }
            destinations.report(&self.parts.broker_health, now);
        }
    }

    /// Publishes a batch outside any transaction, then writes the results to the store. Each round publishes at most
    /// one message per ordering key, so that a message cannot overtake an earlier one that fails.
    pub(super) async fn send(self: Arc<Self>, Batch { jobs, reservation }: Batch) -> Result<WorkerOutput> {
        let (started, mut state) = (Instant::now(), BatchState::default());
        for round in rounds(jobs) {
            let subjects = self.by_subject(round, &mut state);
            self.publish_round(subjects, &mut state).await;
        }
        let mut finished = FinishedBatch::new(reservation, started.elapsed());
        finished.unsettled = state.unsettled;
        let mut output = WorkerOutput {
            moved: Vec::new(),
            stored_lanes: BTreeSet::new(),
            finished,
            due_times: state.outcomes.settle(&self.parts, &self.destinations).await?,
            follow_up: None,
        };
        if !state.detached.is_empty() {
            let load = state.detached_load;
            let follow_up = Arc::clone(&self).settle_detached(state.detached);
            if self.reserve_detached(load) {
                output.follow_up = Some(follow_up.inspect(move |_| *self.detached_load.lock() -= load).boxed());
            } else {
                output.due_times.due.extend(follow_up.await?.due);
            }
        }
        Ok(output)
    }

    /// Reserves capacity for publish calls to continue in the background. Returns `false` if the limit is reached, in
    /// which case the worker must wait for them.
    fn reserve_detached(&self, load: Load) -> bool {
        let options = &self.parts.options;
        let max_messages = options
            .batch
            .saturating_mul(MAX_DETACHED_BATCHES)
            .saturating_add(MAX_DETACHED_PROBES);
        let max_bytes = options.prefetch_bytes.saturating_mul(DETACHED_BYTES_FACTOR);
        let mut detached = self.detached_load.lock();
        // Ignore the byte limit while only a few messages are in the background. Otherwise, one large message could
        // fill the limit, and workers would have to wait for every further slow call.
        let has_capacity = detached.messages < MAX_DETACHED_BATCHES
            || (detached.messages < max_messages && detached.bytes < max_bytes);
        if has_capacity {
            *detached += load;
        }
        has_capacity
    }

    /// Groups the publishable jobs by destination, and updates their reserved headers. Jobs that must not be published
    /// now are moved to the batch's `unsent` list.
    fn by_subject(&self, round: Vec<Job>, state: &mut BatchState) -> BTreeMap<String, Vec<Job>> {
        let mut subjects: BTreeMap<String, Vec<Job>> = BTreeMap::new();
        let (now, is_running) = (Instant::now(), !self.parts.shutdown.is_cancelled());
        for mut job in round {
            // Do not publish a message whose lease has expired. Another relay may have taken it over and moved on to
            // later messages with its ordering key, so ours would arrive out of order.
            let is_leased = self.parts.shards[0]
                .leases
                .expires_at(job.message().lease(), now)
                .is_some();
            if !is_running || !is_leased || job.key().is_some_and(|key| state.blocked_keys.contains(key)) {
                state.block_key_of(&job);
                state.outcomes.unsent.push(job);
                continue;
            }
            let message = &mut job.pending.message;
            message.headers.remove(PendingMessage::ORIGINAL_PAYLOAD_HEADER);
            outbox_mark::remove(message);
            // If a handler copied this header from its own message, receivers would compare the wrong subject.
            message.headers.remove(SUBJECT_HEADER);
            follow_up_mark::add(message);
            let destination = self.publisher.destination(&message.subject);
            match subjects.get_mut(destination) {
                Some(jobs) => jobs.push(job),
                None => drop(subjects.insert(destination.to_owned(), vec![job])),
            }
        }
        subjects
    }

    async fn publish_round(self: &Arc<Self>, subjects: BTreeMap<String, Vec<Job>>, state: &mut BatchState) {
        let now = Instant::now();
        let mut calls = FuturesUnordered::new();
        let mut in_flight: BTreeMap<String, (Vec<KeyPosition>, Load)> = BTreeMap::new();
        for (subject, jobs) in subjects {
            let mut jobs = self.divert_if_missing(&subject, jobs, state);
            if jobs.is_empty() {
                continue;
            }
            let admission = self.destinations.lock().admit(&subject, jobs.len(), now);
            let Admission::Postpone { reason, probe } = admission else {
                let positions = jobs.iter().filter_map(KeyPosition::of).collect();
                in_flight.insert(subject.clone(), (positions, jobs.iter().map(Load::of).sum()));
                calls.push(self.call(subject, jobs));
                continue;
            };
            for job in &jobs {
                state.block_key_of(job);
            }
            if let Some(probe) = probe {
                state.detached_load += Load::of(&jobs[probe]);
                state.detached.spawn(self.call(subject, vec![jobs.remove(probe)]));
            }
            for job in jobs {
                state.outcomes.postpone(job, &reason);
            }
        }

        let deadline = now + self.destinations.lock().wait_timeout();
        while let Ok(Some(reply)) = timeout_at(deadline, calls.next()).await {
            in_flight.remove(&reply.subject);
            state.receive(reply);
        }
        for (subject, (positions, load)) in in_flight {
            state.detached_load += load;
            self.destinations.lock().record_slow(&subject, now);
            for position in positions {
                state.block_key(Some(position));
            }
        }
        for call in calls {
            state.detached.spawn(call);
        }
    }

    /// Deals with the jobs of a destination that was missing at the last try, and returns those to publish as usual.
    fn divert_if_missing(self: &Arc<Self>, subject: &str, jobs: Vec<Job>, state: &mut BatchState) -> Vec<Job> {
        let Some(reason) = self.parts.missing_destinations.lock().reason(subject) else {
            return jobs;
        };
        // A subscription can select messages by their headers. One unroutable message then says nothing about the next,
        // which must not queue behind it.
        let tries_each = self.publisher.needs_subscriptions();
        let (mut probes, mut others) = (Vec::new(), Vec::new());
        for job in jobs {
            if is_in_lane(&job.pending) {
                state.block_key_of(&job);
                state.detached_load += Load::of(&job);
                probes.push(job);
            } else if tries_each || !may_wait_for_destination(&job) {
                others.push(job);
            } else {
                state.block_key_of(&job);
                state.outcomes.wait_for_destination(job, subject, &reason);
            }
        }
        // A publisher can take seconds to make sure that a destination is missing, so no worker waits for a probe.
        if !probes.is_empty() {
            state.detached.spawn(self.call(subject.to_owned(), probes));
        }
        others
    }

    /// Publishes one subject's messages, and records the outcome and latency for the destination's backoff.
    fn call(self: &Arc<Self>, subject: String, jobs: Vec<Job>) -> BoxFuture<'static, Confirmations> {
        let this = Arc::clone(self);
        Box::pin(async move {
            let started = Instant::now();
            let results = this
                .publish(&jobs.iter().map(|job| job.message()).collect::<Vec<_>>())
                .await;
            let results: Vec<_> = jobs.into_iter().zip(results).collect();
            let failures = results
                .iter()
                .map(|(job, result)| failure_as(Failure::Outage, job, result));
            match failures.collect::<Option<Vec<_>>>().as_deref() {
                Some([first, ..]) => {
                    let reason = first.stored_text().into();
                    this.destinations
                        .lock()
                        .record_failure(&subject, reason, started.elapsed(), Instant::now());
                }
                _ => this.destinations.lock().record_success(&subject),
            }
            if results.iter().any(|(_, result)| result.is_ok()) {
                this.destinations.lock().record_latency(started.elapsed());
            }
            this.record_existence(&subject, &results);
            Confirmations { subject, results }
        })
    }

    /// Records what a publish call has shown about whether its destination exists.
    fn record_existence(&self, subject: &str, results: &[(Job, Result<()>)]) {
        let (mut passed, mut missing) = (None, None);
        for (job, result) in results {
            match failure_as(Failure::NoDestination, job, result) {
                Some(error) => missing = Some((job, error)),
                // The success of a new message proves nothing about those that wait, if their headers differ.
                None if is_in_lane(&job.pending) => passed = Some(job.pending.read_lane()),
                None => {}
            }
        }
        let destinations = &self.parts.missing_destinations;
        if let Some(lane) = passed {
            destinations.lock().record_passed(lane);
        } else if let Some((job, error)) = missing {
            (destinations.lock()).record_missing(subject, &error.stored_text(), Instant::now());
            if self.missing_warnings.allows(MISSING_WARNING_INTERVAL) {
                warn_missing(job, error);
            }
        }
    }

    /// Calls the publisher and returns exactly one result per message, even if it hangs, panics or returns the wrong
    /// number of results.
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

    /// Writes the results of [detached](self) publish calls to the store as they complete.
    async fn settle_detached(self: Arc<Self>, mut detached: JoinSet<Confirmations>) -> Result<DueTimes> {
        let mut due_times = DueTimes::default();
        while let Some(first) = detached.join_next().await {
            let mut state = BatchState::default();
            // Join errors can be ignored: `publish` catches the publisher's panics, and only runtime shutdown cancels
            // these tasks.
            for reply in [first]
                .into_iter()
                .chain(std::iter::from_fn(|| detached.try_join_next()))
                .flatten()
            {
                state.receive(reply);
            }
            let settled = state.outcomes.settle(&self.parts, &self.destinations).await?;
            due_times.due.extend(settled.due);
            due_times.quiet = settled.quiet;
        }
        Ok(due_times)
    }
}

/// Splits jobs into rounds with at most one job per ordering key. Round `n` holds each key's `n`th job, and jobs
/// without a key go in the first round.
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
