//! [`Scheduler`]: owns the queue, and chooses the next batch. It does no I/O and reads no clock.
//!
//! Invariants:
//!
//! - Jobs with the same ordering key and source start in arrival order.
//! - A key is in at most one running batch. After the batch, the key goes to the back of the queue.
//! - A job that has yet to run its step is the first of its key in a batch, because steps run before all handlers.
//! - A route never exceeds its [concurrency limit](concurrency). Jobs that wait for the limit block only their own
//!   keys.
//! - A free worker goes to the highest priority, and within that to the tenant with the fewest running jobs. No tenant
//!   exceeds its concurrency limit.
//! - With batching, two batches never run [the same message](duplicates) at once, because one would block the other.
//! - A job that may cause crashes runs [alone](BatchLimit::Alone).
//! - [Suspects](suspects) move to the store without waiting for a worker.
//! - Jobs from the broker and jobs from the store share the workers evenly while both are waiting.
//! - Jobs that keep failing on [conflicts](crate::engine::job::conflicts) or a full disk leave half of the time to
//!   other jobs.
//! - An unavailable shard gets no new batches, and its running batches do not block other shards.
//! - The number and total size of jobs are bounded, as long as the sources respect [`Scheduler::capacity`].

mod census;
mod concurrency;
mod duplicates;
mod key_queue;
mod load;
mod ready;
mod running;
mod suspects;
#[cfg(test)]
mod tests;
mod turns;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use foldhash::HashMap;
use inbox_core::MessageId;
use tokio::time::Instant;

use self::census::{Census, Change};
pub(crate) use self::concurrency::{ConcurrencyLimiter, Permit};
use self::duplicates::DuplicateGuard;
use self::key_queue::KeyQueue;
use self::load::BySource;
pub(crate) use self::load::{Load, Source};
use self::ready::{Entry, Key};
use self::running::Running;
use self::suspects::Suspects;
pub(crate) use self::turns::Shares;
use self::turns::{Admission, Turns};
use crate::engine::job::class::Class;
use crate::engine::job::{BatchLimit, Job, Prefetch, Task, WaitingFor};
use crate::engine::options::Options;

/// How many delayed jobs we may hold in addition to the prefetch limit. Without this allowance, delayed jobs could fill
/// the prefetch buffer and keep us from fetching messages that can run now.
const DELAYED_ALLOWANCE: Load = Load {
    messages: 10_000,
    bytes: 256 << 20,
};

/// How many delayed jobs from the store we may hold in addition to the prefetch limit. This is lower than for broker
/// deliveries, because other consumers cannot run a message that we have dequeued.
const MAX_DELAYED_FROM_STORE: usize = 1_000;

/// Queues jobs and groups them into batches.
///
/// Each ordering key in `keys` is also in exactly one of these places, depending on its state:
///
/// - `ready`: the key waits for a worker.
/// - `delayed`: the key's next job may not start yet.
/// - A [`Reservation`]: the key is in a running batch.
/// - `draining`, or a [`DrainingKeys`] held by the caller: the key waits for the result of a dequeue.
pub(crate) struct Scheduler {
    workers: usize,
    batch: usize,
    /// The limit for every batch that runs, in addition to its jobs' own limits.
    batch_limit: BatchLimit,
    batch_bytes: usize,
    capacity: BySource<Load>,
    /// The load of all waiting and running jobs.
    held: BySource<Load>,
    pub(crate) census: Census,
    shares: Shares,
    tenant_limit: Option<usize>,
    /// The last sequence number that we assigned. A job or key gets the next number when it joins the back of the
    /// queue.
    arrivals: u64,
    keys: HashMap<Key, KeyQueue>,
    /// The ready queues by shard index. Only shards with ready jobs have an entry.
    ready: BySource<BTreeMap<usize, Turns>>,
    delayed: BTreeMap<(Instant, u64), Entry<Job>>,
    /// Jobs that keep failing on conflicts or a full disk do not start before this time, so that other jobs get to run.
    yield_until: Option<Instant>,
    draining: DrainingKeys,
    running: Running,
    duplicates: DuplicateGuard,
    pub(crate) limiter: ConcurrencyLimiter,
    /// How much worker time each source has used while the other source had jobs waiting.
    worker_time: BySource<Duration>,
    solo: Solo,
    delays_isolated: bool,
    suspects: Suspects,
    holds_deliveries: bool,
}

/// The state of a batch that runs alone.
enum Solo {
    None,
    /// The batch is waiting for all running batches to finish.
    Waiting(Batch),
    /// The batch is running in the shard with this index.
    Running(usize),
}

/// Ordering keys that have just run a batch from the store, and are paused until the next dequeue returns.
///
/// The store may have more messages for such a key. If so, the key's new broker deliveries cannot run, and can only be
/// appended to the store. Without the pause, a busy key would append new messages as fast as it processes old ones, and
/// its queue in the store would never drain.
#[derive(Default)]
#[must_use = "pass it to `Scheduler::resume`"]
pub(crate) struct DrainingKeys(Vec<Key>);

/// The jobs of one transaction. There is at least one, and all have the same source and shard.
pub(crate) struct Batch {
    pub(crate) jobs: Vec<Job>,
    pub(crate) reservation: Reservation,
}

/// The scheduler resources that a running batch holds until [`Scheduler::finish`].
pub(crate) struct Reservation {
    pub(crate) source: Source,
    pub(crate) shard: usize,
    keys: Vec<Key>,
    ids: Vec<MessageId>,
    /// The classes of the jobs, if they are from the store.
    classes: Vec<Class>,
    load: Load,
    batch_limit: BatchLimit,
    /// The index of the route concurrency limit that this batch counts toward. If set, the batch has exactly one job.
    limit_index: Option<usize>,
    /// Counts this batch toward its route's concurrency limit. If the shard becomes unavailable, the worker drops the
    /// permit early, so that the route can keep running in other shards.
    pub(crate) permit: Option<Permit>,
    /// Whether the batch comes from [`Scheduler::next_suspects`], and so occupies no worker.
    pub(crate) stores_suspects: bool,
}

impl Reservation {
    pub(crate) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }
}

/// The result of a batch. Only the jobs in `requeued` return to the scheduler.
pub(crate) struct FinishedBatch {
    pub(crate) reservation: Reservation,
    pub(crate) elapsed: Duration,
    /// Jobs that need another transaction.
    pub(crate) requeued: Vec<Job>,
    /// The positions of dequeued messages that went back to the store unprocessed. We must also give back any later
    /// messages that we have dequeued for the same keys, or they would run out of order.
    pub(crate) unsettled: Vec<KeyPosition>,
    /// Set if this batch spent a worker's time on a job that keeps failing on conflicts or a full disk. No such job may
    /// start before this time, so that the other jobs get their turn.
    pub(crate) yield_until: Option<Instant>,
}

/// A job's position in the queue of its ordering key.
pub(crate) struct KeyPosition {
    key: Key,
    arrival: u64,
}

impl KeyPosition {
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// Returns `None` for a job without a key.
    pub(crate) fn of(job: &Job) -> Option<Self> {
        job.key().map(|key| Self {
            key: key.into(),
            arrival: job.arrival,
        })
    }
}

impl FinishedBatch {
    pub(crate) const fn new(reservation: Reservation, elapsed: Duration) -> Self {
        Self {
            reservation,
            elapsed,
            requeued: Vec::new(),
            unsettled: Vec::new(),
            yield_until: None,
        }
    }
}

impl Scheduler {
    pub(crate) fn new(options: &Options) -> Self {
        let capacity_for = |batch: usize, prefetch| Load {
            messages: batch.saturating_mul(options.concurrency).saturating_add(prefetch),
            bytes: options.prefetch_bytes,
        };
        let mut capacity = BySource::default();
        capacity[Source::Broker] = capacity_for(options.batch, options.prefetch());
        capacity[Source::Store] = capacity_for(options.store_batch(), options.store_prefetch());
        Self {
            workers: options.concurrency,
            batch: options.batch,
            batch_limit: BatchLimit::AtMost(usize::MAX),
            batch_bytes: options.batch_bytes(),
            capacity,
            held: BySource::default(),
            census: Census::default(),
            shares: Shares::UNLIMITED,
            tenant_limit: options.tenant_concurrency,
            arrivals: 0,
            keys: HashMap::default(),
            ready: BySource::default(),
            delayed: BTreeMap::new(),
            yield_until: None,
            draining: DrainingKeys::default(),
            running: Running::default(),
            duplicates: DuplicateGuard::new(options.batch, options.concurrency),
            limiter: ConcurrencyLimiter::new(&options.policies.concurrency_limits),
            worker_time: BySource::default(),
            solo: Solo::None,
            delays_isolated: false,
            suspects: Suspects::default(),
            holds_deliveries: false,
        }
    }

    /// Returns how many messages and bytes we may hold from `source`. `extra` raises the message limit, but not the byte
    /// limit.
    pub(crate) fn capacity(&self, source: Source, extra: usize) -> Load {
        let mut capacity = self.capacity[source];
        capacity.messages = capacity.messages.saturating_add(extra);
        capacity += self.delayed_allowance(source);
        capacity
    }

    /// Returns the load of the waiting and running jobs from `source`.
    pub(crate) fn held(&self, source: Source) -> Load {
        self.held[source]
    }

    /// Returns the count and size of the delayed jobs from `source` that do not count toward the prefetch limit.
    fn delayed_allowance(&self, source: Source) -> Load {
        let frees_prefetch = |job: &Job| match job.waiting_for {
            _ if Source::of(job) != source => false,
            Some(WaitingFor::RateLimit) => true,
            Some(WaitingFor::Space) => job.prefetch == Prefetch::Exempt,
            None => job.conflicts.is_backing_off() || job.waits_for_permit,
        };
        let loads = self.delayed.values().filter_map(|entry| match entry {
            Entry::Job(job) => frees_prefetch(job).then(|| Load::of(job)),
            Entry::Key(key) => {
                let queue = &self.keys[key];
                let next = queue.next()?;
                let is_exempt = match source {
                    Source::Broker => next.waiting_for != Some(WaitingFor::Space) || next.prefetch == Prefetch::Exempt,
                    Source::Store => frees_prefetch(next),
                };
                is_exempt.then(|| queue.load(source))
            }
        });
        let delayed: Load = loads.sum();
        let max_messages = match source {
            Source::Broker => DELAYED_ALLOWANCE.messages,
            Source::Store => MAX_DELAYED_FROM_STORE,
        };
        Load {
            messages: delayed.messages.min(max_messages),
            bytes: delayed.bytes.min(DELAYED_ALLOWANCE.bytes),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held[Source::Broker].messages + self.held[Source::Store].messages == 0
    }

    /// Returns how many jobs and keys from `source` are ready, even if their shard is unavailable or their tenant is at
    /// its limit.
    pub(crate) fn ready_from(&self, source: Source) -> usize {
        self.ready[source].values().map(Turns::len).sum()
    }

    /// Returns whether a job from `source` could start on a free worker, whatever the [shares](Self::set_shares).
    pub(crate) fn can_start_from(&self, source: Source) -> bool {
        let admission = self.admission(source, Shares::UNLIMITED);
        (self.ready[source].values()).any(|ready| ready.next(admission.as_ref()).is_some())
    }

    fn admission(&self, source: Source, shares: Shares) -> Option<Admission<'_>> {
        (source == Source::Store).then_some(Admission {
            census: &self.census,
            shares,
            tenant_limit: self.tenant_limit,
        })
    }

    /// Keeps workers free for the tenants whose jobs are about to be dequeued.
    pub(crate) const fn set_shares(&mut self, shares: Shares) {
        self.shares = shares;
    }

    /// Returns whether a job runs [alone](BatchLimit::Alone), or waits to do so.
    pub(crate) fn is_isolating(&self) -> bool {
        let is_next = |(shard, ready): (&usize, &Turns)| ready.has_isolated() && self.running.is_available(*shard);
        !matches!(self.solo, Solo::None) || self.ready[Source::Store].iter().any(is_next)
    }

    /// Returns whether a job with an ordering key waits or runs.
    pub(crate) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns the number of workers without a batch.
    pub(crate) fn idle_workers(&self) -> usize {
        self.workers
            .saturating_sub(self.running.of(Source::Broker) + self.running.of(Source::Store))
    }

    /// Sets whether a shard's store is available.
    pub(crate) fn set_available(&mut self, shard: usize, is_available: bool) {
        self.running.set_available(shard, is_available);
        if !is_available && matches!(self.solo, Solo::Running(solo_shard) if solo_shard == shard) {
            self.solo = Solo::None;
        }
    }

    /// Sets whether several handlers may run in one transaction.
    pub(crate) const fn allow_batches(&mut self, allows: bool) {
        self.batch_limit = BatchLimit::AtMost(if allows { usize::MAX } else { 1 });
    }

    /// Sets whether jobs from the broker are held back, as they are while the group is paused.
    pub(crate) const fn hold_deliveries(&mut self, holds: bool) {
        self.holds_deliveries = holds;
    }

    /// Sets whether a job that must run [alone](BatchLimit::Alone) waits, even if all workers are idle.
    pub(crate) const fn delay_isolated(&mut self, delays: bool) {
        self.delays_isolated = delays;
    }

    const fn is_held(&self, source: Source) -> bool {
        self.holds_deliveries && matches!(source, Source::Broker)
    }

    /// Returns whether any job could start as soon as a worker is free.
    pub(crate) fn has_ready_jobs(&self) -> bool {
        self.next_source().is_some()
    }

    /// Returns when the next delayed job can run.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((time, _), _)| *time)
    }

    /// Adds a new job at the back of the queue.
    pub(crate) fn add(&mut self, mut job: Job) {
        self.arrivals += 1;
        job.arrival = self.arrivals;
        if self.suspects.wants(&job) {
            self.held[Source::Broker] += Load::of(&job);
            self.suspects.push(job);
        } else {
            self.insert(job);
        }
    }

    /// Returns whether any suspect is about to be stored.
    pub(crate) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Returns a batch of suspects to store. The batch occupies no worker.
    pub(crate) fn next_suspects(&mut self, now: Instant) -> Option<Batch> {
        loop {
            let shard = self.suspects.idle_shard()?;
            let mut batch = Batch::new(Source::Broker, shard);
            batch.reservation.stores_suspects = true;
            let has_deliveries = |key: &str| self.keys.get(key).is_some_and(KeyQueue::has_deliveries);
            let add_to_batch = |job: Job| {
                if !batch.accepts(&job, self.batch_bytes, now) {
                    return Some(job);
                }
                batch.push(job);
                None
            };
            for job in self.suspects.start(shard, has_deliveries, add_to_batch) {
                self.held[Source::Broker] -= Load::of(&job);
                self.insert(job);
            }
            if !batch.jobs.is_empty() {
                return Some(batch);
            }
        }
    }

    /// Returns a batch if a worker can start one.
    pub(crate) fn next_batch(&mut self, now: Instant) -> Option<Batch> {
        self.wake(now);
        let batch = match mem::replace(&mut self.solo, Solo::None) {
            Solo::None if self.idle_workers() > 0 => self.build_batch(self.next_source()?, now)?,
            Solo::Waiting(batch) if !self.is_held(batch.reservation.source) => batch,
            solo => {
                self.solo = solo;
                return None;
            }
        };
        if batch.reservation.batch_limit == BatchLimit::Alone {
            if self.delays_isolated || self.idle_workers() < self.workers {
                self.solo = Solo::Waiting(batch);
                return None;
            }
            self.solo = Solo::Running(batch.reservation.shard);
        }
        self.running.start(batch.reservation.source, batch.reservation.shard);
        Some(batch)
    }

    /// Like [`next_batch`](Self::next_batch), but for shutdown. Returns only jobs that a worker has started before, and
    /// drops the others.
    ///
    /// Dropping jobs cannot break a key's order, because its started jobs always come before its unstarted jobs.
    pub(crate) fn next_started_batch(&mut self, now: Instant) -> Option<Batch> {
        loop {
            let mut batch = self.next_batch(now)?;
            self.suspects
                .record_dropped(batch.jobs.iter().filter(|job| !job.has_started));
            batch.jobs.retain(|job| job.has_started);
            if !batch.jobs.is_empty() {
                return Some(batch);
            }
            self.finish(FinishedBatch::new(batch.reservation, Duration::ZERO));
        }
    }

    /// Frees the worker and the ordering keys of a finished batch.
    ///
    /// If the batch left a dequeued message unprocessed, later dequeued messages with that key must not overtake it.
    /// Returns those later jobs, which the caller must give back to the store.
    pub(crate) fn finish(&mut self, finished: FinishedBatch) -> Vec<Job> {
        if finished.reservation.stores_suspects {
            self.held[Source::Broker] -= finished.reservation.load;
            self.held[Source::Broker] += finished.requeued.iter().map(Load::of).sum();
            self.suspects.finish(finished.reservation.shard, finished.requeued);
            return Vec::new();
        }
        let Reservation {
            source,
            keys,
            ids,
            classes,
            load,
            batch_limit,
            shard,
            limit_index,
            permit,
            stores_suspects: _,
        } = finished.reservation;
        drop(permit);
        self.running.finish(source, shard);
        self.held[source] -= load;
        for class in classes {
            self.census.record(class, Change::Finish);
        }
        self.yield_until = self.yield_until.max(finished.yield_until);
        if batch_limit == BatchLimit::Alone && matches!(self.solo, Solo::Running(solo_shard) if solo_shard == shard) {
            self.solo = Solo::None;
        }
        if self.ready[source.other()].is_empty() {
            self.worker_time = BySource::default();
        } else {
            self.worker_time[source] += finished.elapsed.max(Duration::from_micros(1));
        }

        for mut job in finished.requeued {
            // A job that keeps failing on conflicts or a full disk goes to the back of the queue. Otherwise, it would
            // always be retried first and starve other such jobs. (A job with a key moves back with its key.)
            if job.should_yield() && job.key().is_none() {
                self.arrivals += 1;
                job.arrival = self.arrivals;
            }
            self.insert(job);
        }
        if let Some(limit_index) = limit_index {
            self.limiter.finish(limit_index, finished.elapsed);
            self.wake_waiter(limit_index);
        }
        for duplicate in self.duplicates.finish(&ids) {
            self.enqueue(Entry::Job(duplicate));
        }
        let mut followers = Vec::new();
        for position in &finished.unsettled {
            if let Some(queue) = self.keys.get_mut(&position.key) {
                followers.extend(queue.remove_after(position.arrival));
            }
        }
        self.forget(&followers);
        for key in keys {
            if self.keys.get_mut(&key).is_some_and(|queue| queue.finish_batch(source)) {
                self.draining.0.push(key);
            } else {
                self.requeue_key(key);
            }
        }
        followers
    }

    /// Removes and returns dequeued jobs that are still waiting for their first worker, so that the caller can give
    /// them back to the store. Keeps those that must run alone, which would each stop all workers again later.
    pub(crate) fn remove_unstarted(&mut self) -> Vec<Job> {
        let can_release = |job: &Job| !job.has_started && job.batch_limit != BatchLimit::Alone;
        let mut removed = Vec::new();
        for mut ready in mem::take(&mut self.ready[Source::Store]).into_values() {
            while let Some(entry) = ready.pop() {
                match entry {
                    Entry::Job(job) if can_release(&job) => removed.push(job),
                    Entry::Job(_) => self.enqueue(entry),
                    Entry::Key(ref key) => {
                        let queue = self.keys.get_mut(key);
                        if let Some(queue) = queue.filter(|queue| queue.first(Source::Store).is_some_and(can_release)) {
                            removed.extend(queue.remove_after(0));
                        }
                        self.enqueue(entry);
                    }
                }
            }
        }
        self.forget(&removed);
        removed
    }

    /// Stops counting jobs from the store that were waiting.
    fn forget(&mut self, jobs: &[Job]) {
        for job in jobs {
            self.held[Source::Store] -= Load::of(job);
            self.census.record(job.class, Change::Remove);
        }
    }

    /// Removes and returns the ordering keys that are paused until the next dequeue shows whether the store has more
    /// messages for them.
    pub(crate) fn draining(&mut self) -> DrainingKeys {
        mem::take(&mut self.draining)
    }

    /// Unpauses ordering keys that were waiting for a dequeue. Add the dequeued jobs first, so that they run before the
    /// keys' newer jobs from the broker.
    pub(crate) fn resume(&mut self, keys: DrainingKeys) {
        for key in keys.0 {
            self.requeue_key(key);
        }
    }

    /// Unpauses the ordering keys that are waiting for a dequeue but already have jobs from the store.
    ///
    /// This happens if a key is paused while a dequeue is in flight, and that dequeue returns messages for the key.
    /// Another dequeue would add nothing, because the store skips a key while we hold any of its messages.
    pub(crate) fn resume_refilled(&mut self) {
        let is_refilled = |key: &Key| self.keys[key].first(Source::Store).is_some();
        let (refilled, waiting) = mem::take(&mut self.draining.0).into_iter().partition(is_refilled);
        self.draining.0 = waiting;
        self.resume(DrainingKeys(refilled));
    }

    fn insert(&mut self, job: Job) {
        self.held[Source::of(&job)] += Load::of(&job);
        if Source::of(&job) == Source::Store {
            self.census.record(job.class, Change::Add);
        }
        let Some(key) = job.key() else {
            return self.enqueue(Entry::Job(job));
        };
        if let Some(queue) = self.keys.get_mut(key) {
            let delay = queue.next().and_then(|next| Some((next.not_before?, next.arrival)));
            queue.insert(job);
            // If the key is delayed, check whether it still should be. A new job from the store goes ahead of the key's
            // jobs from the broker, so it must not inherit their delay. They may even be waiting for this job.
            if let Some(entry) = delay.and_then(|delay| self.delayed.remove(&delay)) {
                self.enqueue(entry);
            }
            return;
        }
        let key = Key::from(key);
        self.keys.entry(Key::clone(&key)).or_default().insert(job);
        self.enqueue(Entry::Key(key));
    }

    /// Wakes the oldest job that is waiting for this concurrency limit.
    fn wake_waiter(&mut self, limit_index: usize) {
        while let Some(waiter) = self.limiter.next_waiter(limit_index) {
            let Some(mut entry) = self.delayed.remove(&waiter) else {
                continue;
            };
            let job = match &mut entry {
                Entry::Job(job) => Some(job),
                Entry::Key(key) => self.keys.get_mut(key).and_then(KeyQueue::next_mut),
            };
            if let Some(job) = job {
                (job.not_before, job.waits_for_permit) = (None, false);
            }
            return self.enqueue(entry);
        }
    }

    fn requeue_key(&mut self, key: Key) {
        self.arrivals += 1;
        if let Some(queue) = self.keys.get_mut(&key) {
            queue.requeued_at = self.arrivals;
        }
        self.enqueue(Entry::Key(key));
    }

    fn enqueue(&mut self, entry: Entry<Job>) {
        self.enqueue_at(entry, None);
    }

    /// Puts a job or key in the ready queue, or in the delayed queue if it may not start yet. Without `now`, any
    /// `not_before` time counts as being in the future. A key that has no jobs left is removed instead.
    fn enqueue_at(&mut self, entry: Entry<Job>, now: Option<Instant>) {
        let (job, rank) = match &entry {
            Entry::Job(job) => (job, job.arrival),
            Entry::Key(key) => {
                let queue = &self.keys[key];
                match queue.next() {
                    Some(job) => (job, job.arrival.max(queue.requeued_at)),
                    None => return drop(self.keys.remove(key)),
                }
            }
        };
        match job.not_before {
            Some(time) if now.is_none_or(|now| now < time) => drop(self.delayed.insert((time, job.arrival), entry)),
            _ if job.start_mark.is_some() && job.batch_limit == BatchLimit::Alone => {
                self.ready[Source::Store]
                    .entry(job.shard)
                    .or_default()
                    .insert_isolated(entry);
            }
            _ => {
                let ready = self.ready[Source::of(job)].entry(job.shard).or_default();
                ready.insert(job.class, rank, entry);
            }
        }
    }

    fn wake(&mut self, now: Instant) {
        while let Some(due) = self.delayed.first_entry().filter(|first| first.key().0 <= now) {
            let entry = due.remove();
            self.enqueue_at(entry, Some(now));
        }
    }

    /// Picks the source of the next batch: the one with fewer running batches or, on a tie, less worker time used.
    fn next_source(&self) -> Option<Source> {
        let sources = [Source::Store, Source::Broker]
            .into_iter()
            .filter(|source| !self.is_held(*source));
        let ready = sources.filter(|source| self.next_shard(*source).is_some());
        ready.min_by_key(|source| (self.running.of(*source), self.worker_time[*source]))
    }

    /// Returns the available shard whose job from `source` should start next.
    fn next_shard(&self, source: Source) -> Option<usize> {
        let admission = self.admission(source, self.shares);
        let available = (self.ready[source].iter()).filter(|(shard, _)| self.running.is_available(**shard));
        let firsts = available.filter_map(|(shard, ready)| Some((ready.next(admission.as_ref())?.1, *shard)));
        firsts.min().map(|(_, shard)| shard)
    }

    /// Builds a batch that begins with the next job of `source`.
    fn build_batch(&mut self, source: Source, now: Instant) -> Option<Batch> {
        let (idle_workers, shard) = (self.idle_workers(), self.next_shard(source)?);
        let mut ready = self.ready[source].remove(&shard)?;
        // No other worker can run a key while it is in this batch. Take only a fair share of the ready keys, so that
        // the other idle workers get some too.
        let max_keys = ready.len().div_ceil(idle_workers);
        let mut batch = Batch::new(source, shard);
        batch.jobs.reserve(ready.len().min(self.batch));
        let yield_until = self.yield_until.filter(|time| now < *time);
        while let Some((position, _)) = ready.next(self.admission(source, self.shares).as_ref()) {
            let job = match ready.get_mut(position)? {
                Entry::Job(job) => job,
                Entry::Key(key) => self.keys.get_mut(key)?.first_mut(source)?,
            };
            let delay = match yield_until {
                Some(time) if job.should_yield() => Some(time),
                _ if self.limiter.is_full(job) => self.limiter.wait_or_backlog(job, now),
                _ => None,
            };
            if let Some(time) = delay {
                job.not_before = Some(time);
                self.delayed.insert((time, job.arrival), ready.remove(position)?);
                continue;
            }
            if batch.reservation.keys.len() == max_keys || !batch.accepts(job, self.batch_bytes, now) {
                break;
            }
            // Parking runs no handler, so it needs no isolation.
            if !matches!(job.task, Task::Park(_)) {
                batch.reservation.batch_limit = batch.reservation.batch_limit.min(self.batch_limit);
            }
            let length = batch.jobs.len();
            match ready.remove(position)? {
                Entry::Job(job) => self.duplicates.admit(job).into_iter().for_each(|job| batch.push(job)),
                Entry::Key(key) => {
                    let queue = self.keys.get_mut(&key)?;
                    batch.push(queue.pop(source)?);
                    while queue
                        .first(source)
                        .is_some_and(|job| !job.needs_preview() && batch.accepts(job, self.batch_bytes, now))
                    {
                        batch.push(queue.pop(source)?);
                    }
                    batch.reservation.keys.push(key);
                }
            }
            for job in batch.jobs[length..].iter().filter(|_| source == Source::Store) {
                self.census.record(job.class, Change::Start);
                batch.reservation.classes.push(job.class);
            }
        }
        if ready.len() > 0 {
            self.ready[source].insert(shard, ready);
        }
        if batch.jobs.is_empty() {
            return self.build_batch(self.next_source()?, now);
        }
        batch.reservation.limit_index = batch.jobs[0].concurrency_limit();
        batch.reservation.permit = self.limiter.start(&mut batch.jobs[0]);
        batch.reservation.ids = self.duplicates.start(&batch.jobs);
        Some(batch)
    }
}

impl Batch {
    fn new(source: Source, shard: usize) -> Self {
        let reservation = Reservation {
            source,
            shard,
            keys: Vec::new(),
            ids: Vec::new(),
            classes: Vec::new(),
            load: Load::default(),
            batch_limit: BatchLimit::AtMost(usize::MAX),
            limit_index: None,
            permit: None,
            stores_suspects: false,
        };
        Self {
            jobs: Vec::new(),
            reservation,
        }
    }

    fn accepts(&self, job: &Job, max_bytes: usize, now: Instant) -> bool {
        // To park a message is to save it in the store for later, for example after it failed. Never mix parking and
        // handling in one batch. The failed message must be saved first, so that the next message with its ordering key
        // sees it and waits behind it.
        let parks = |job: &Job| matches!(job.task, Task::Park(_));
        self.jobs.first().is_none_or(|first| {
            self.reservation.batch_limit.min(job.batch_limit) > BatchLimit::AtMost(self.jobs.len())
                && self.reservation.load.bytes + job.bytes <= max_bytes
                && job.shard == first.shard
                && parks(job) == parks(first)
                // Routes with a concurrency limit tend to be slow, so their jobs never share a batch.
                && job.concurrency_limit().or(first.concurrency_limit()).is_none()
                && job.not_before.is_none_or(|time| time <= now)
        })
    }

    fn push(&mut self, job: Job) {
        self.reservation.batch_limit = self.reservation.batch_limit.min(job.batch_limit);
        self.reservation.load += Load::of(&job);
        self.jobs.push(job);
    }
}
