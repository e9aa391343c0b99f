//! [`StoreSource`]: dequeues due messages from the store and turns them into jobs. A *take* is one dequeue request,
//! which leases the messages that it returns.

mod changed_key;
mod crashes;
mod intake;
mod key_fairness;
mod notification_backoff;
mod offers;
mod polling;
mod postpone_batcher;
mod read_ahead;
mod refill;
mod requests;
mod take_size;
mod unknown_type;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered, SelectAll};
use futures_util::{StreamExt, TryFutureExt};
use inbox_core::for_consumers::{self, Wakeup};
use inbox_core::store::internal::Offer;
use inbox_core::{Lease, PendingState, Result, Take};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::intake::{Intake, IntakeResult};
use self::key_fairness::KeyFairness;
use self::notification_backoff::{MAX_BACKOFF, WorkerState};
use self::offers::Offers;
use self::polling::{Polling, TakeResult, TakeTrigger};
use self::postpone_batcher::PostponeBatcher;
use self::read_ahead::ReadAhead;
use self::refill::Refill;
use self::requests::Taken;
pub(crate) use self::requests::{listen_loop, release};
use self::take_size::TakeSize;
use crate::engine::job::{BatchLimit, Job};
use crate::engine::options::StepMode;
use crate::engine::parts::Parts;
use crate::engine::scheduler::{
    Batch, ConcurrencyLimiter, DrainingKeys, FinishedBatch, KeyPosition, Load, Scheduler, Source,
};
use crate::engine::worker::{DueTimes, NextConsumer, WorkerOutput};

/// The prefetch byte limit is split among this many dequeues. If one dequeue could use up the whole limit, the next
/// could not run while the workers process those messages.
const TAKES_PER_BYTE_LIMIT: usize = 4;

/// How long surplus messages may wait for a worker before we return them to the store.
///
/// To skip past many throttled messages, we dequeue more than the workers can handle, expecting to postpone most of
/// them. If the messages turn out to be runnable and slow, they would sit here while other consumers could run them.
const OVERSIZED_TAKE_TIMEOUT: Duration = Duration::from_millis(500);

/// A store may end a dequeue early once it has picked a payload larger than this. A short result with such a payload
/// therefore does not prove that nothing else is due.
const SMALL_PAYLOAD: usize = 64 << 10;

pub(crate) struct StoreSource<'p> {
    parts: &'p Parts,
    polling: Polling,
    pub(crate) offers: Offers,
    take_size: TakeSize,
    intake: Intake<'p>,
    postponements: PostponeBatcher,
    read_ahead: ReadAhead<'p>,
    /// When to release the unstarted messages of a dequeue that exceeded the scheduler's capacity.
    oversized_take_deadline: Option<Instant>,
    key_fairness: KeyFairness,
    /// The number of messages that are being released, for each shard.
    releasing: Vec<usize>,
    /// The shard and lease of the latest message that had to run alone because it may cause crashes.
    suspect: Option<(usize, Lease)>,
    requests: FuturesUnordered<BoxFuture<'p, Result<Event<'p>>>>,
    /// One [`Refill`] per concurrency limit, which wakes the messages that wait in the store for that limit. A `Refill`
    /// leaves this list while its request is in flight.
    refills: Vec<Refill<'p>>,
    wakeups: SelectAll<BoxStream<'static, Wakeup>>,
    /// Whether a dequeue is in flight. We send one at a time, because a dequeue may return a message that is suspected
    /// of crashing the process. We must then stop dequeuing until that message is done.
    is_taking: bool,
    /// The shard that the next dequeue tries first.
    next_shard: usize,
    /// The shards whose dequeue failed. Each is retried in a separate request while the other shards continue.
    stalled: BTreeSet<usize>,
}

pub(crate) enum Event<'p> {
    Taken(Take, TakeTrigger, Taken, DrainingKeys),
    /// A shard whose dequeue had failed has responded again.
    Recovered(Taken),
    /// Messages are back in the store.
    Returned(DueTimes),
    /// A request to postpone messages has finished. Holds the shard's index, when the messages become due again, and
    /// their delay if they are meant for another instance.
    Postponed(usize, DueTimes, Option<Duration>),
    Released {
        shard: usize,
        messages: usize,
    },
    /// This process has enqueued a message.
    LocalWakeup(Wakeup),
    /// The store sent a notification about a new message.
    Notified,
    Offered(Offer),
    /// A request to wake messages that wait in the store for a concurrency limit has finished. The number is how many
    /// messages were requested but not found.
    Refilled(Refill<'p>, usize),
}

impl<'p> StoreSource<'p> {
    pub(crate) fn new(parts: &'p Parts) -> Self {
        let next = |mut shard: watch::Receiver<Wakeup>| async {
            shard.changed().await.ok()?;
            let wakeup = *shard.borrow_and_update();
            Some((wakeup, shard))
        };
        let wakeups = parts.shards.iter().map(|shard| for_consumers::wakeups(&shard.inbox));
        Self {
            parts,
            polling: Polling::new(parts.options.poll_interval),
            offers: Offers::default(),
            take_size: TakeSize::new(&parts.options),
            intake: Intake::new(parts),
            postponements: PostponeBatcher::new(parts.shards.len()),
            read_ahead: ReadAhead::new(parts),
            oversized_take_deadline: None,
            key_fairness: KeyFairness::default(),
            releasing: vec![0; parts.shards.len()],
            suspect: None,
            requests: FuturesUnordered::new(),
            refills: Refill::all(parts),
            wakeups: wakeups.map(|shard| stream::unfold(shard, next).boxed()).collect(),
            is_taking: false,
            next_shard: 0,
            stalled: BTreeSet::new(),
        }
    }

    /// Returns whether the store had no due message, and none is known to have become due since.
    pub(crate) fn is_drained(&self, now: Instant) -> bool {
        !self.has_requests() && self.polling.is_idle(now)
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Asks for a dequeue. We are not [drained](Self::is_drained) until that dequeue has finished.
    pub(crate) fn poll_now(&mut self, now: Instant) {
        self.polling.add_due_times(DueTimes::now(), now);
    }

    /// Starts a dequeue if there is capacity. If it is too early to poll, returns when to try again.
    pub(crate) fn start_take(&mut self, scheduler: &mut Scheduler, is_active: bool, now: Instant) -> Option<Instant> {
        if self.is_taking {
            return None;
        }
        if self.oversized_take_deadline.take_if(|end| *end <= now).is_some() && self.capacity(scheduler).messages == 0 {
            self.release_unstarted(scheduler);
        }
        let draining = scheduler.draining();
        let workers = match scheduler.idle_workers() {
            0 => WorkerState::AllBusy,
            _ if scheduler.limiter.is_any_full() => WorkerState::AtConcurrencyLimit,
            _ => WorkerState::SomeIdle,
        };
        // If this process enqueues many jobs that only other instances can run, offers would make us dequeue every such
        // job first, and we hand only a few per second back promptly.
        let may_lack_route = self.intake.unknown_types.are_frequent(now);
        let can_start = is_active && workers == WorkerState::SomeIdle && !self.polling.is_quiet(now) && !may_lack_route;
        let for_offer = self.offers.needs_take(can_start).then_some((now, TakeTrigger::Hint));
        let next = (!self.has_suspect(now)).then(|| for_offer.unwrap_or_else(|| self.polling.next_take(workers, now)));
        match self.limit(scheduler).filter(|_| is_active).zip(next) {
            Some((take, (time, trigger))) if time <= now => {
                self.polling.record_take_start(now);
                self.offers.record_take_start();
                self.send_take(take, trigger, draining);
                None
            }
            later => {
                scheduler.resume(draining);
                later.map(|(_, (time, _))| time)
            }
        }
    }

    /// Wakes messages that wait in the store because their route was at its concurrency limit. For each limit that has
    /// spare capacity again, starts a request that makes some of those messages due now.
    pub(crate) fn refill(&mut self, limiter: &mut ConcurrencyLimiter, now: Instant) {
        for mut refill in mem::take(&mut self.refills) {
            let capacity = limiter.spare_capacity(refill.limit_index, now);
            if !refill.is_wanted(&capacity, now) {
                self.refills.push(refill);
                continue;
            }
            limiter.record_refill_start(refill.limit_index, capacity.messages, now);
            self.requests.push(Box::pin(async move {
                let (refill, shortfall) = refill.run(capacity.messages).await;
                Ok(Event::Refilled(refill, shortfall))
            }));
        }
    }

    /// Waits for the next event. During shutdown, only waits for requests that are already in flight. Cancel safe.
    pub(crate) async fn next(&mut self, is_running: bool) -> Option<Result<Event<'p>>> {
        tokio::select! {
            biased;
            Some(event) = self.requests.next() => Some(event),
            Some(wakeup) = self.wakeups.next(), if is_running => Some(Ok(Event::LocalWakeup(wakeup))),
            () = self.parts.notifications.notified(), if is_running => Some(Ok(Event::Notified)),
            offer = self.parts.offers.next(), if is_running => Some(Ok(Event::Offered(offer))),
            else => None,
        }
    }

    /// Handles an event from [`next`](Self::next). Dequeued messages go to the scheduler as jobs.
    pub(crate) fn receive(&mut self, event: Event<'p>, scheduler: &mut Scheduler) {
        let (parts, now) = (self.parts, Instant::now());
        match event {
            Event::Taken(take, trigger, mut taken, draining) => {
                self.is_taking = false;
                for shard in taken.failed.drain(..).filter(|shard| self.stalled.insert(*shard)) {
                    let request = requests::take_after_outage(parts, shard, take);
                    self.requests.push(Box::pin(request.map_ok(Event::Recovered)));
                }
                let are_shards_up =
                    self.stalled.is_empty() && parts.shards.iter().all(|shard| shard.health.is_available());
                let was_offered = self.offers.record_take_result(&taken.messages, are_shards_up);
                let result = self.classify_take(take, &taken, scheduler);
                self.polling.set_latest_enqueue(requests::latest_enqueue(parts));
                self.polling.record_take_result(trigger, result, was_offered, now);
                self.next_shard = taken.shard + 1;
                if taken.messages.is_empty() {
                    self.postponements.reset_take_size();
                }
                let is_full = taken.messages.len() == take.limit as usize;
                self.add(taken, is_full, scheduler);
                scheduler.resume(draining);
            }
            Event::Recovered(taken) => {
                self.stalled.remove(&taken.shard);
                self.polling.add_due_times(DueTimes::now(), now);
                self.add(taken, false, scheduler);
            }
            Event::Returned(due_times) => self.polling.add_due_times(due_times, now),
            Event::Postponed(shard, due_times, handover_delay) => {
                // Instances that lose a race for a message poll again after `MAX_BACKOFF` anyway.
                if let Some(delay) = handover_delay.filter(|delay| *delay < MAX_BACKOFF) {
                    self.hand_over(delay);
                }
                self.polling.add_due_times(due_times, now);
                self.postponements.record_response(shard);
                self.postpone_next_batch(shard);
            }
            Event::Released { shard, messages } => {
                self.releasing[shard] -= messages;
                self.polling.add_due_times(DueTimes::now(), now);
            }
            Event::LocalWakeup(wakeup) => self.polling.wake(wakeup, now),
            Event::Notified => self.polling.notify(now),
            Event::Offered(offer) => {
                self.polling.record_offer(now);
                self.offers.receive(offer);
            }
            Event::Refilled(refill, shortfall) => {
                scheduler.limiter.record_refill_end(refill.limit_index, shortfall);
                self.refills.push(refill);
            }
        }
    }

    /// Handles a worker's output. Batches from the broker come here too, because any batch can leave messages in the
    /// store.
    pub(crate) fn finish(&mut self, output: WorkerOutput, scheduler: &mut Scheduler) {
        let WorkerOutput {
            finished,
            mut due_times,
            postponed,
            follow_up,
        } = output;
        self.read_ahead.record_requeued(&finished.requeued);
        if finished.reservation.source == Source::Store {
            // Dequeue again right away if more messages may be due. Finishing a message unblocks the next one with the
            // same ordering key. Also, unless the last dequeue showed that notifications work, new messages may have
            // arrived unnoticed.
            if finished.reservation.has_keys() || !postponed.is_empty() || !self.polling.has_won_race() {
                due_times.due.push(Duration::ZERO);
            }
            // The slower the batches, the fewer messages we dequeue at once. A batch that had a transaction conflict
            // looks slow only because of its backoff, so ignore its duration. Otherwise, we would send more, smaller
            // dequeues to a store that is already contended.
            if postponed.is_empty() && !finished.requeued.iter().any(|job| job.conflicts.has_any()) {
                self.take_size.record_batch_duration(finished.elapsed);
                self.postponements.record_run();
            }
        }
        for message in postponed {
            if message.next_consumer == NextConsumer::Another {
                self.polling.jitter_next_poll(Instant::now());
            }
            self.postponements.add(finished.reservation.shard, message);
        }
        self.postpone_next_batch(finished.reservation.shard);
        if due_times.quiet.is_some_and(|quiet| !quiet.is_zero()) {
            self.hand_over(Duration::ZERO);
        }
        self.polling.add_due_times(due_times, Instant::now());
        if let Some(follow_up) = follow_up {
            self.requests.push(Box::pin(follow_up.map_ok(Event::Returned)));
        }
        self.release_all(scheduler.finish(finished));
    }

    /// Returns a batch's messages to the store without running them or counting an attempt. Later messages with the
    /// same ordering keys go back too, so that they do not run out of order.
    pub(crate) fn release_batch(&mut self, Batch { jobs, reservation }: Batch, scheduler: &mut Scheduler) {
        let mut finished = FinishedBatch::new(reservation, Duration::ZERO);
        finished.unsettled = jobs.iter().filter_map(KeyPosition::of).collect();
        let followers = scheduler.finish(finished);
        self.release_all(jobs.into_iter().chain(followers));
    }

    /// Notifies the other instances after `delay`, when messages that we cannot process are due again.
    fn hand_over(&mut self, delay: Duration) {
        let Some(notify_all) = self.offers.handover() else {
            return;
        };
        self.polling.expect_handover(Instant::now() + delay);
        self.requests.push(Box::pin(async move {
            sleep(delay).await;
            notify_all();
            Ok(Event::Returned(DueTimes::default()))
        }));
    }

    fn release_unstarted(&mut self, scheduler: &mut Scheduler) {
        let unstarted = scheduler.remove_unstarted();
        if !unstarted.is_empty() {
            self.postponements.reset_take_size();
            self.release_all(unstarted);
        }
    }

    fn release_all(&mut self, jobs: impl IntoIterator<Item = Job>) {
        let mut by_shard: BTreeMap<usize, Vec<Lease>> = BTreeMap::new();
        for job in jobs {
            by_shard.entry(job.shard).or_default().push(job.message().lease());
        }
        for (shard, leases) in by_shard {
            let messages = leases.len();
            self.releasing[shard] += messages;
            let released = release(&self.parts.shards[shard], leases);
            self.requests
                .push(Box::pin(released.map_ok(move |()| Event::Released { shard, messages })));
        }
    }

    fn capacity(&self, scheduler: &Scheduler) -> Load {
        let mut capacity = scheduler.remaining_capacity(Source::Store, 2 * self.take_size.extra());
        capacity.messages = capacity.messages.saturating_sub(self.returning_count());
        capacity
    }

    /// Returns the parameters of the next dequeue, or `None` if there is too little capacity to justify the round
    /// trips.
    fn limit(&self, scheduler: &Scheduler) -> Option<Take> {
        let options = &self.parts.options;
        let capacity = self.capacity(scheduler);
        let size = options.take_size().saturating_add(self.take_size.extra());
        let min_take = if scheduler.has_ready_jobs_from(Source::Store) {
            size.div_ceil(2)
        } else {
            1
        };
        let count = |messages: usize| u32::try_from(messages).unwrap_or(u32::MAX);
        // Request enough messages for all idle workers at once. Only one dequeue is in flight at a time, so with a
        // separate dequeue for each worker, most workers would sit waiting.
        let for_idle_workers = scheduler.idle_workers().saturating_mul(options.store_batch());
        let to_run = capacity.messages.min(size.max(for_idle_workers));
        let take = Take::new(count(to_run.max(self.skip_size())), options.lease)
            .per_key(count(options.store_batch()))
            .bytes(capacity.bytes.min(options.prefetch_bytes / TAKES_PER_BYTE_LIMIT))
            .isolates_interrupted(options.counts_crashes);
        (capacity.messages >= min_take && capacity.bytes > 0).then_some(take)
    }

    /// Returns how many messages to dequeue in order to skip past those that cannot run yet.
    fn skip_size(&self) -> usize {
        if self.parts.options.has_single_attempt_leases() {
            // A crash would dead-letter every message that we have dequeued.
            0
        } else {
            self.postponements.take_size().max(self.read_ahead.take_size())
        }
    }

    fn send_take(&mut self, take: Take, trigger: TakeTrigger, draining: DrainingKeys) {
        let parts = self.parts;
        self.is_taking = true;
        let count = parts.shards.len();
        let shards = (0..count).map(|offset| (self.next_shard + offset) % count);
        let is_usable = |shard: &usize| parts.shards[*shard].health.is_available() && !self.stalled.contains(shard);
        let request = requests::take(parts, shards.filter(is_usable).collect(), take);
        self.requests.push(Box::pin(
            request.map_ok(move |taken| Event::Taken(take, trigger, taken, draining)),
        ));
    }

    fn classify_take(&self, take: Take, taken: &Taken, scheduler: &Scheduler) -> TakeResult {
        let pending = match &taken.messages[..] {
            [] if scheduler.has_keys() => return TakeResult::EmptyWhileHoldingKeys,
            [] => return TakeResult::Empty,
            [pending] => pending,
            _ => return TakeResult::SeveralMessages,
        };
        let has_capacity = self.parts.shards[taken.shard].take_limit.limit(take.limit) > 1;
        let is_small = pending.message.payload.len() < take.bytes.min(SMALL_PAYLOAD);
        // Getting a single message does not prove that nothing else is due in two more cases:
        // - The message's previous lease expired. The store returns such a message by itself.
        // - There are several shards. A dequeue stops at the first shard that has messages.
        let has_seen_all = pending.state == PendingState::Waiting && self.parts.shards.len() == 1;
        if has_capacity && is_small && has_seen_all {
            TakeResult::OnlyDueMessage
        } else {
            TakeResult::OneMessage
        }
    }

    /// Turns dequeued messages into jobs and schedules them. `is_full` is whether the dequeue returned as many messages
    /// as requested.
    fn add(&mut self, Taken { shard, messages, .. }: Taken, is_full: bool, scheduler: &mut Scheduler) {
        if self.skip_size() > 0 && messages.len() > self.capacity(scheduler).messages {
            self.oversized_take_deadline = Some(Instant::now() + OVERSIZED_TAKE_TIMEOUT);
        }
        let checks_fairness = is_full && self.parts.options.step != StepMode::None;
        let mut jobs = Vec::with_capacity(messages.len());
        for pending in messages {
            let job = match self.intake.receive(shard, pending) {
                IntakeResult::Job(job) => job,
                IntakeResult::Interrupted(postponed) => {
                    self.postponements.add(shard, postponed);
                    continue;
                }
            };
            if checks_fairness
                && job.pending.state == PendingState::Waiting
                && self.key_fairness.should_yield(job.key())
            {
                self.release_all([job]);
                continue;
            }
            if job.batch_limit == BatchLimit::Alone {
                self.suspect = Some((shard, job.message().lease()));
            }
            changed_key::warn_if_changed(&self.parts.options, &job);
            jobs.push(job);
        }
        self.read_ahead.record_take(&jobs, is_full, scheduler, Instant::now());
        for job in jobs {
            scheduler.add(job);
        }
        self.postpone_next_batch(shard);
        scheduler.resume_refilled();
    }

    fn postpone_next_batch(&mut self, shard: usize) {
        if let Some((reason, batch)) = self.postponements.next(shard) {
            let handover_delay = (batch.next_consumer == NextConsumer::Another).then_some(batch.delay);
            let request = requests::postpone(&self.parts.shards[shard], reason, batch);
            let request = request.map_ok(move |due_times| Event::Postponed(shard, due_times, handover_delay));
            self.requests.push(Box::pin(request));
        }
    }

    /// Returns the number of messages that are being released or postponed, not counting unavailable shards.
    fn returning_count(&self) -> usize {
        let shards = self.parts.shards.iter().enumerate();
        let available = shards.filter(|(_, shard)| shard.health.is_available());
        available
            .map(|(shard_index, _)| self.releasing[shard_index] + self.postponements.held(shard_index))
            .sum()
    }

    /// Returns whether we still lease a message that is suspected of crashing the process. We do not dequeue while we
    /// do. If the process crashed again, every other leased message would lose one of its attempts too.
    fn has_suspect(&self, now: Instant) -> bool {
        self.suspect
            .is_some_and(|(shard, lease)| self.parts.shards[shard].leases.expires_at(lease, now).is_some())
    }
}
