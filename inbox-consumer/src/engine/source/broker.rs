//! [`BrokerSource`]: fetches deliveries from the broker, and turns them into jobs.

use std::future::poll_fn;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use inbox_core::for_consumers::queue::IdNote;
use inbox_core::store::internal::{LogThrottle, cut_text};
use inbox_core::{Error, PendingMessage, PendingState, Result};
use tokio::time::{Instant, sleep_until};
use tracing::Span;

use super::age_check::AgeCheck;
use super::gate::{Gate, GateEvent};
use crate::broker::erased::AnyReceipt;
use crate::broker::{DeliveryOrder, FetchLimit, Fetched};
use crate::engine::acks::Reply;
use crate::engine::counts::Reordering;
use crate::engine::job::log::LogContext;
use crate::engine::job::{BatchLimit, DeliveryNumber, Job, JobState, Origin, ParkReason, Task, Trust};
use crate::engine::options::tombstones::{is_tombstone, unknown_key_error};
use crate::engine::options::unrouted::no_route_error;
use crate::engine::options::{Sources, WaitMode};
use crate::engine::parts::Parts;
use crate::engine::planner::Planner;
use crate::engine::scheduler::{Scheduler, Source};
use crate::engine::source::sharding::{check_switch, shard_of};
use crate::panics::{Callback, catch_panic};

/// A message that was delivered more often than this is suspected of crashing the process.
const MAX_TRUSTED_DELIVERIES: u32 = 2;

/// How long a message that may crash the process waits for the first fetch, and for more suspects after the latest one.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum interval between fetches while the broker has no messages.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two fetches if the broker is unavailable.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// If workers are idle because all prefetched messages have busy ordering keys, we fetch beyond the prefetch limit to
/// find other keys. Each such fetch requests the extra allowance divided by this number.
const LOOK_AHEAD_FETCHES: usize = 16;

/// The minimum interval between log lines about redeliveries. One crash can cause thousands.
const REDELIVERY_LOG_INTERVAL: Duration = Duration::from_secs(60);

type Deliveries = Vec<Fetched<AnyReceipt>>;

pub(crate) struct BrokerSource<'p> {
    parts: &'p Parts,
    order: DeliveryOrder,
    age_check: AgeCheck,
    redelivery_logs: LogThrottle,
    gate: Box<dyn Gate>,
    /// Whether the next fetch may return suspects, because it is the first or the previous one ended with a suspect.
    may_fetch_suspects: bool,
    /// When the latest suspect arrived, or else when the consumer became active.
    suspects_expected_at: Option<Instant>,
    /// The fetch in flight. Holds at most one future.
    fetch: FuturesUnordered<BoxFuture<'p, Result<Deliveries>>>,
}

pub(crate) enum Event {
    Fetched(Deliveries),
    Gate(GateEvent),
    /// There may be capacity for another fetch.
    CapacityFreed,
}

impl<'p> BrokerSource<'p> {
    pub(crate) fn new(parts: &'p Parts, order: DeliveryOrder, gate: Box<dyn Gate>) -> Self {
        Self {
            parts,
            order,
            age_check: AgeCheck::new(parts.options.retention),
            redelivery_logs: LogThrottle::default(),
            gate,
            may_fetch_suspects: parts.options.sources != Sources::Store && parts.supports_pending(),
            suspects_expected_at: None,
            fetch: FuturesUnordered::new(),
        }
    }

    /// Starts a fetch if there is capacity and none is in flight.
    pub(crate) fn start_fetch(&mut self, scheduler: &Scheduler, is_active: bool) {
        if self.parts.options.sources == Sources::Store || !self.fetch.is_empty() {
            return;
        }
        match self.limit(scheduler).filter(|_| is_active) {
            Some(limit) => self.fetch.push(Box::pin(fetch(self.parts, limit))),
            None => self.parts.broker_health.record_not_fetching(),
        }
    }

    /// Returns whether suspects are still on their way to the store. Another crash would return them to the broker, and
    /// bring them closer to its delivery limit. Call this only while the consumer is active.
    pub(crate) fn expects_suspects(&mut self, scheduler: &Scheduler, now: Instant) -> bool {
        let since = *self.suspects_expected_at.get_or_insert(now);
        (self.may_fetch_suspects || scheduler.has_suspects()) && now < since + SUSPECT_TIMEOUT
    }

    /// Waits for the next event. During shutdown, only waits for a fetch that is already in flight. Cancel safe.
    pub(crate) async fn next(&mut self, is_running: bool) -> Option<Result<Event>> {
        tokio::select! {
            biased;
            Some(fetched) = self.fetch.next() => Some(fetched.map(Event::Fetched)),
            Some(event) = poll_fn(|context| self.gate.poll_event(context)), if is_running => Some(event.map(Event::Gate)),
            () = self.parts.acks.drained(), if is_running => Some(Ok(Event::CapacityFreed)),
            () = self.parts.commits.commit_started(), if is_running => Some(Ok(Event::CapacityFreed)),
            else => None,
        }
    }

    /// Gives new jobs to the scheduler. An error stops the consumer.
    pub(crate) fn receive(&mut self, event: Event, planner: &Planner, scheduler: &mut Scheduler) -> Result<()> {
        match event {
            Event::Fetched(deliveries) => {
                let checked = deliveries.iter().try_for_each(|fetched| self.check(fetched));
                // Register the deliveries even if one is invalid and stops the consumer. Shutdown can only nack
                // deliveries that are registered.
                self.admit(deliveries, planner, scheduler);
                checked?;
            }
            Event::Gate(GateEvent::Released {
                mut passed,
                skipped,
                in_doubt,
            }) => {
                for (index, reread) in in_doubt {
                    passed[index].mark_reread(reread, &self.parts.options);
                }
                self.schedule(passed, planner, scheduler);
                self.skip(skipped);
            }
            Event::Gate(GateEvent::Lost(messages)) => {
                let parts = self.parts;
                for (mut fetched, reread, acked) in messages {
                    self.check(&fetched)?;
                    let is_overtaken = std::mem::take(&mut fetched.is_out_of_order);
                    let mut job = job(
                        parts,
                        &self.order,
                        fetched,
                        Instant::now(),
                        parts.acks.open_reread(acked),
                    );
                    job.mark_reread(reread, &parts.options);
                    if is_overtaken && job.key().is_some() {
                        parts.counts.out_of_order(&job, Reordering::Gap);
                    }
                    scheduler.add(job);
                }
            }
            Event::Gate(GateEvent::Ready) | Event::CapacityFreed => {}
        }
        Ok(())
    }

    fn check<R>(&self, fetched: &Fetched<R>) -> Result<()> {
        check_switch(self.parts.options.shard.as_ref(), self.parts.shards.len(), fetched)
    }

    /// Logs a redelivery, which is how a crashed instance's broker messages reach us. It does not prove a crash,
    /// because brokers also redeliver after a nack, a lost ack or a shutdown.
    fn log_redelivery(&self, deliveries: &[Fetched<AnyReceipt>]) {
        let Some(fetched) = deliveries.iter().find(|fetched| fetched.deliveries > 1) else {
            return;
        };
        if self.redelivery_logs.allows(REDELIVERY_LOG_INTERVAL) {
            tracing::info!(
                group = %self.parts.shards[0].inbox.group(),
                message_id = &*cut_text(&fetched.message.original_id),
                subject = &*cut_text(&fetched.message.subject),
                deliveries = fetched.deliveries,
                "the broker redelivered a message, for example after a crash, a restart or a nack (logged at most once \
                 a minute)"
            );
        }
    }

    fn admit(&mut self, mut deliveries: Deliveries, planner: &Planner, scheduler: &mut Scheduler) {
        self.log_redelivery(&deliveries);
        let parts = self.parts;
        let now = Instant::now();
        let arrived_at = self.gate.tracks_outcomes().then_some(now);
        if deliveries.iter().any(|fetched| fetched.is_control) {
            let control;
            (control, deliveries) = deliveries.into_iter().partition(|fetched| fetched.is_control);
            self.ack_control(control, arrived_at);
        }
        let numbers = parts.acks.open(&deliveries, arrived_at);
        let jobs = deliveries.into_iter().zip(numbers).map(|(mut fetched, number)| {
            let position = fetched.position.take();
            (position, job(parts, &self.order, fetched, now, number))
        });
        let jobs: Vec<_> = jobs.collect();
        self.may_fetch_suspects = jobs.last().is_some_and(|(_, job)| job.is_suspect());
        if jobs.iter().any(|(_, job)| job.is_suspect()) {
            self.suspects_expected_at = Some(now);
        }
        let passed = self.gate.admit(jobs);
        self.schedule(passed, planner, scheduler);
    }

    /// Acks [control messages](Fetched::is_control). They bypass the gate, because they have no effects to repeat or
    /// lose.
    fn ack_control(&self, deliveries: Deliveries, arrived_at: Option<Instant>) {
        let Parts { acks, shards, .. } = self.parts;
        let numbers = acks.open(&deliveries, arrived_at);
        let replies = deliveries.into_iter().zip(numbers).map(|(fetched, number)| {
            let context = LogContext {
                span: Span::none(),
                group: shards[0].inbox.group().clone(),
                message_id: fetched.message.original_id,
            };
            (number, Reply::Ack, context)
        });
        acks.reply(replies.collect());
    }

    /// Passes deliveries to the scheduler. Warns about a delivery that is older than the retention period: if it is a
    /// duplicate, its id may already have been purged, and it would be processed again.
    fn schedule(&mut self, jobs: Vec<Job>, planner: &Planner, scheduler: &mut Scheduler) {
        let now = SystemTime::now();
        for mut job in jobs {
            if planner.has_backlog(&job) && matches!(job.task, Task::Handle) && job.batch_limit != BatchLimit::Alone {
                job.task = Task::JoinBacklog;
            }
            self.age_check.check(&job.pending.group, job.message(), now);
            scheduler.add(job);
        }
    }

    /// Acks deliveries without running them. The group's saved progress (its checkpoint) shows that their positions in
    /// the broker's log have already been processed.
    fn skip(&self, jobs: Vec<Job>) {
        let acks = jobs.into_iter().filter_map(|job| {
            self.parts.counts.skipped(&job);
            let Origin::Broker(delivery) = job.origin else {
                return None;
            };
            Some((delivery, Reply::Ack, job.into_log_context()))
        });
        self.parts.acks.reply(acks.collect());
    }

    /// Returns how much to fetch now. Returns `None` if there is too little room to justify a request, or if the stores
    /// are not ready.
    fn limit(&self, scheduler: &Scheduler) -> Option<FetchLimit> {
        let Parts {
            options,
            shards,
            commits,
            acks,
            ..
        } = self.parts;
        let held = self.gate.load();
        let capacity_with = |extra| {
            let mut capacity = scheduler.capacity(Source::Broker, extra);
            capacity -= scheduler.held(Source::Broker);
            capacity -= held;
            capacity
        };
        let capacity = capacity_with(commits.messages().min(options.commit_overlap()));
        let (min_fetch, look_ahead) = match scheduler.idle_workers() {
            0 => (
                options.batch.max(options.prefetch() / 2).min(options.prefetch()).max(1),
                0,
            ),
            _ => (1, options.look_ahead()),
        };
        let wanted = if capacity.messages >= min_fetch {
            capacity.messages.min(options.batch.max(options.prefetch()))
        } else {
            // The prefetch buffer is full or nearly so. If workers are idle anyway, the buffered messages probably wait
            // for busy ordering keys. Fetch a few more, in the hope of finding other keys.
            capacity_with(look_ahead).messages.min(look_ahead / LOOK_AHEAD_FETCHES)
        };
        let messages = wanted.max(self.gate.replay_capacity());
        let available = || (0..shards.len()).filter(|shard| shards[*shard].health.is_available());
        let has_store = || available().next().is_some() && available().all(|shard| self.gate.is_ready(shard));
        let is_wanted = messages > 0 && capacity.bytes > options.prefetch_bytes / 8;
        (is_wanted && has_store() && acks.has_capacity()).then(|| FetchLimit {
            messages,
            bytes: capacity.bytes,
            capacity: total_capacity(self.parts),
        })
    }
}

/// Returns the value of [`FetchLimit::capacity`].
///
/// An unavailable shard and a pause also make deliveries wait in memory. Those deliveries count toward the capacity, so
/// the consumer stops fetching before they exceed it.
fn total_capacity(parts: &Parts) -> Option<usize> {
    let options = &parts.options;
    let has_rate_limits = options.rate.is_some() || !options.policies.rate_limits.is_empty();
    let has_limits = has_rate_limits || !options.policies.concurrency_limits.is_empty();
    // Without `Pending`, a failing message stays unacknowledged until it succeeds, which may be never.
    let fetches_past_waiting = has_limits || options.ordering_key.is_some() || !parts.supports_pending();
    let running = options.batch.saturating_mul(options.concurrency);
    (!fetches_past_waiting).then(|| running.saturating_add(options.prefetch()))
}

/// Fetches once. Sleeps after an empty or failed fetch, so that the caller does not poll in a tight loop.
async fn fetch(parts: &Parts, limit: FetchLimit) -> Result<Deliveries> {
    let started = Instant::now();
    let delay = match parts
        .broker_health
        .watch_fetch(parts.broker.fetch_within(limit))
        .await?
    {
        Some(fetched) if fetched.is_empty() => IDLE_POLL_INTERVAL,
        Some(fetched) => return Ok(fetched),
        None => OUTAGE_RETRY_DELAY,
    };
    parts.shutdown.run_until_cancelled(sleep_until(started + delay)).await;
    Ok(Vec::new())
}

/// Turns a fetched message into a job.
fn job<R>(
    parts: &Parts,
    order: &DeliveryOrder,
    fetched: Fetched<R>,
    received_at: Instant,
    number: DeliveryNumber,
) -> Job {
    let options = &parts.options;
    let mut message = fetched.message;
    // If the store can hold failed messages, retries come from the store, so a broker delivery is always attempt 1.
    // Otherwise, retries are redeliveries, and the broker's delivery count is the attempt number.
    message.attempt = if parts.supports_pending() {
        1
    } else {
        fetched.deliveries
    };
    let key = options
        .ordering_key
        .as_ref()
        .map(|key| catch_panic(Callback::OrderingKey, || key.0(&message)))
        .transpose()
        .and_then(|key| match key.flatten() {
            Some(key) if key.is_empty() && is_tombstone(&message) => {
                options.ignores(&message).then_some(None).ok_or_else(unknown_key_error)
            }
            key => Ok(key),
        });
    let shard = shard_of(options.shard.as_ref(), parts.shards.len(), &message);
    let invalid = match (key.as_ref().err().or(shard.as_ref().err()), fetched.invalid) {
        // The key or shard function failed, and the message is also invalid, for example because it has no id. Keep
        // both errors, because the operator has to fix both.
        (Some(error), Some(invalid)) => Some(Error::new(error.kind(), error.details()).with_source(invalid)),
        (error, invalid) => error.cloned().or(invalid),
    };

    let shard = shard.unwrap_or_default();
    let mut pending = PendingMessage::new(
        parts.shards[shard].inbox.group().clone(),
        message,
        PendingState::Waiting,
    );
    pending.ordering_key = key.unwrap_or_default();
    pending.blocks_key = options.blocks_keys && pending.ordering_key.is_some();
    let origin = Origin::Broker(number);
    let mut job = JobState::new(pending, origin, options.batch, received_at);
    job.shard = shard;
    job.aliases = fetched.aliases;
    if fetched.lacks_id && invalid.is_some() {
        job.edit_notes(|notes| notes.id = Some(IdNote::Missing));
    }
    job.set_policy(options.policy_for(job.message()));
    job.delivery_step = options.step_for(job.policy.as_deref());

    let is_suspect = fetched.is_suspect || fetched.deliveries > MAX_TRUSTED_DELIVERIES;
    if is_suspect && parts.supports_pending() {
        job.trust = Trust::Suspect;
    }
    let unrouted = invalid.is_none().then(|| unrouted_task(parts, &job)).flatten();
    match (invalid, unrouted) {
        (Some(error), _) => job.task = Task::Fail(Error::poison(error)),
        (None, Some(task)) => job.task = task,
        _ if job.is_suspect() => job.task = Task::Park(ParkReason::Suspect),
        _ if is_suspect => job.isolate(),
        _ if options.is_leased() => job.task = Task::Park(ParkReason::Unattempted),
        _ => {}
    }
    if fetched.is_out_of_order {
        parts.counts.out_of_order(&job, Reordering::Gap);
    } else if job.key().is_some() && *order == DeliveryOrder::Unknown && (is_suspect || fetched.deliveries > 1) {
        parts.counts.out_of_order(&job, Reordering::Redelivery);
    }
    job
}

/// Returns what to do with a delivery that matches no route, but may match one of a later version. It normally waits in
/// the store, where we [skip](super::store) it.
fn unrouted_task(parts: &Parts, job: &Job) -> Option<Task> {
    let can_wait = parts.supports_pending() && parts.options.wait_mode == WaitMode::Normal;
    let unrouted = parts.options.unrouted.as_ref().filter(|_| can_wait)?;
    let facts = unrouted.describe_if_new(job.message())?;
    // A waiting message would hold its key for good in the first case, and later run out of order in the second.
    Some(if job.dead_letter_releases_key() || unrouted.lacks_key(job.message()) {
        Task::Fail(no_route_error(&facts))
    } else if job.is_suspect() {
        Task::Park(ParkReason::Suspect)
    } else {
        Task::Park(ParkReason::Unattempted)
    })
}
