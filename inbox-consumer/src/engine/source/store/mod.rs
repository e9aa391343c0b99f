//! [`StoreSource`]: takes due messages from the store, and turns them into jobs.

mod polling;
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
use inbox_core::for_consumers::timers::Slot;
use inbox_core::for_consumers::{self, Wakeup};
use inbox_core::{Error, ErrorKind, Lease, PendingMessage, PendingState, Result, Take};
use tokio::sync::watch;
use tokio::time::Instant;

use self::polling::{Cause, Polling};
use self::refill::Refill;
use self::requests::Taken;
pub(crate) use self::requests::{keep_listening, release};
use self::take_size::TakeSize;
use crate::engine::job::{BatchLimit, Job, JobState, Origin, Task};
use crate::engine::options::Sources;
use crate::engine::parts::Parts;
use crate::engine::scheduler::{Batch, Caps, Draining, Finished, KeyPosition, Scheduler, Source};
use crate::engine::source::sharding::shard_of;
use crate::engine::worker::{DueTimes, Worked};

/// One take gets at most this share of the bytes, so that the next can run while its messages do.
const TAKES_PER_BYTE_LIMIT: usize = 4;

pub(crate) struct StoreSource<'p> {
    parts: &'p Parts,
    polling: Polling,
    take_size: TakeSize,
    requests: FuturesUnordered<BoxFuture<'p, Result<Event<'p>>>>,
    /// Those that are not in a request.
    refills: Vec<Refill<'p>>,
    wakeups: SelectAll<BoxStream<'static, Wakeup>>,
    /// There is one take at a time, because its answer can be a message that has to run alone.
    is_taking: bool,
    /// The shard that the next take asks first.
    next_shard: usize,
    /// The shards that have failed a take, which waits for them while the others continue.
    stalled: BTreeSet<usize>,
}

pub(crate) enum Event<'p> {
    Taken(Take, Cause, Taken, Draining),
    /// A stalled shard has answered.
    Recovered(Taken),
    /// Messages are back in the store.
    Returned(DueTimes),
    Woken(Wakeup),
    /// With how many fewer messages it has found than it wanted.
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
            take_size: TakeSize::new(&parts.options),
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
        self.requests.is_empty() && self.polling.only_polls(now)
    }

    /// Asks the store for messages if there is room. If it is too early for that, returns the right time.
    pub(crate) fn ask(&mut self, scheduler: &mut Scheduler, is_active: bool, now: Instant) -> Option<Instant> {
        if self.is_taking {
            return None;
        }
        let draining = scheduler.draining();
        let next = self.polling.next_take(scheduler.held(Source::Store).messages > 0, now);
        match self.limit(scheduler).filter(|_| is_active).zip(next) {
            Some((take, (time, cause))) if time <= now => {
                self.polling.taking(now);
                self.take(take, cause, draining);
                None
            }
            later => {
                scheduler.resume(draining);
                later.map(|(_, (time, _))| time)
            }
        }
    }

    /// Makes messages due in the backlog of each route that has room for them.
    pub(crate) fn refill(&mut self, caps: &mut Caps, now: Instant) {
        for mut refill in mem::take(&mut self.refills) {
            let room = caps.room(refill.cap, now);
            if !refill.is_wanted(&room, now) {
                self.refills.push(refill);
                continue;
            }
            caps.refilling(refill.cap, room.messages, now);
            self.requests.push(Box::pin(async move {
                let (refill, missing) = refill.run(room.messages).await;
                Ok(Event::Refilled(refill, missing))
            }));
        }
    }

    /// Waits for the next event. After the shutdown has begun, that is only the end of an open request. Cancel safe.
    pub(crate) async fn next(&mut self, is_running: bool) -> Option<Result<Event<'p>>> {
        tokio::select! {
            biased;
            Some(event) = self.requests.next() => Some(event),
            Some(wakeup) = self.wakeups.next(), if is_running => Some(Ok(Event::Woken(wakeup))),
            else => None,
        }
    }

    /// Gives new jobs to the scheduler.
    pub(crate) fn receive(&mut self, event: Event<'p>, scheduler: &mut Scheduler) {
        let (parts, now) = (self.parts, Instant::now());
        match event {
            Event::Taken(take, cause, mut taken, draining) => {
                self.is_taking = false;
                for shard in taken.failed.drain(..).filter(|shard| self.stalled.insert(*shard)) {
                    let request = requests::take_after_outage(parts, shard, take);
                    self.requests.push(Box::pin(request.map_ok(Event::Recovered)));
                }
                self.polling.answered(cause, taken.messages.len(), now);
                self.next_shard = taken.shard + 1;
                self.add(taken, scheduler);
                scheduler.resume(draining);
            }
            Event::Recovered(taken) => {
                self.stalled.remove(&taken.shard);
                self.polling.learn(DueTimes::now(), now);
                self.add(taken, scheduler);
            }
            Event::Returned(due_times) => self.polling.learn(due_times, now),
            Event::Woken(wakeup) => self.polling.wake(wakeup, now),
            Event::Refilled(refill, missing) => {
                scheduler.caps.refilled(refill.cap, missing);
                self.refills.push(refill);
            }
        }
    }

    /// Ends a batch of either source, because any can leave messages in the store.
    pub(crate) fn finish(&mut self, worked: Worked, scheduler: &mut Scheduler) {
        let Worked {
            finished,
            mut due_times,
            rest,
        } = worked;
        if finished.reservation.source == Source::Store {
            // The next messages of its keys are due now.
            due_times.due.push(Duration::ZERO);
            // The rest after a conflict would shrink the takes, and so add requests while the store is contended.
            if !finished.again.iter().any(|job| job.conflicts.exist()) {
                self.take_size.learn(finished.took);
            }
        }
        self.polling.learn(due_times, Instant::now());
        if let Some(rest) = rest {
            self.requests.push(Box::pin(rest.map_ok(Event::Returned)));
        }
        self.release_all(scheduler.finish(finished));
    }

    /// Returns a batch to the store instead of running it, with the later messages of its keys. That is no attempt.
    pub(crate) fn give_back(&mut self, Batch { jobs, reservation }: Batch, scheduler: &mut Scheduler) {
        let mut finished = Finished::new(reservation, Duration::ZERO);
        finished.unsettled = jobs.iter().filter_map(KeyPosition::of).collect();
        let followers = scheduler.finish(finished);
        self.release_all(jobs.into_iter().chain(followers));
    }

    fn release_all(&mut self, jobs: impl IntoIterator<Item = Job>) {
        let mut by_shard: BTreeMap<usize, Vec<Lease>> = BTreeMap::new();
        for job in jobs {
            by_shard.entry(job.shard).or_default().push(job.message().lease());
        }
        for (shard, leases) in by_shard {
            let released = release(&self.parts.shards[shard], leases);
            self.requests
                .push(Box::pin(released.map_ok(|()| Event::Returned(DueTimes::now()))));
        }
    }

    /// Returns how much to take now, or `None` if a request is not worth its round trips yet.
    fn limit(&self, scheduler: &Scheduler) -> Option<Take> {
        let options = &self.parts.options;
        let more = self.take_size.more();
        let room = scheduler.room_with(Source::Store, 2 * more);
        let size = options.take_size().saturating_add(more);
        let enough = if scheduler.has_ready_jobs_of(Source::Store) {
            size.div_ceil(2)
        } else {
            1
        };
        let count = |messages: usize| u32::try_from(messages).unwrap_or(u32::MAX);
        // Takes run one after another, so workers would starve if each got a take of its own.
        let for_idle_workers = scheduler.idle_workers().saturating_mul(options.store_batch());
        let take = Take::new(count(room.messages.min(size.max(for_idle_workers))), options.lease)
            .per_key(count(options.store_batch()))
            .bytes(room.bytes.min(options.prefetch_bytes / TAKES_PER_BYTE_LIMIT))
            .isolates_interrupted(options.blames_crashes);
        (room.messages >= enough && room.bytes > 0).then_some(take)
    }

    fn take(&mut self, take: Take, cause: Cause, draining: Draining) {
        let parts = self.parts;
        self.is_taking = true;
        let count = parts.shards.len();
        let shards = (0..count).map(|offset| (self.next_shard + offset) % count);
        let works = |shard: &usize| parts.shards[*shard].health.is_available() && !self.stalled.contains(shard);
        let request = requests::take(parts, shards.filter(works).collect(), take);
        self.requests.push(Box::pin(
            request.map_ok(move |taken| Event::Taken(take, cause, taken, draining)),
        ));
    }

    fn add(&mut self, taken: Taken, scheduler: &mut Scheduler) {
        for pending in taken.messages {
            let job = job(self.parts, taken.shard, pending);
            if job.batch_limit == BatchLimit::Alone {
                self.polling.wait_for_suspect();
            }
            scheduler.add(job);
        }
        scheduler.resume_supplied();
    }
}

fn job(parts: &Parts, shard: usize, mut pending: PendingMessage) -> Job {
    let options = &parts.options;
    pending.blocks_key = options.blocks_keys && pending.ordering_key.is_some() && !is_run(&pending);
    let mut job = JobState::new(pending, Origin::Store, options.store_batch());
    job.shard = shard;
    job.policy = options.policy_of(job.message());
    if let Some(task) = unknown_type::task(options, &job.pending) {
        job.task = task;
    }
    let mut attempts = job.retry(options.retry).attempts();
    if job.pending.state == PendingState::Running && options.blames_crashes {
        job.batch_limit = BatchLimit::Alone;
        if !options.is_leased() {
            // It may only have waited for its turn when another message crashed the process.
            attempts = attempts.max(2);
        }
    }
    if job.message().attempt > attempts && options.blames_crashes {
        let text = format!(
            "the last attempt did not finish; the process may have crashed. {}",
            job.pending.error
        );
        job.task = Task::Fail(Error::new(ErrorKind::Handler, text));
    }
    // An enqueued message belongs to the shard of its transaction, and so does that of a timer.
    let is_of_timer = || job.message().origin.is_empty() && job.message().due_at().is_some();
    if options.sources == Sources::Store || is_of_timer() {
        return job;
    }
    // In the wrong shard, a redelivery would not find the message's record.
    match shard_of(parts.options.shard.as_ref(), parts.shards.len(), job.message()) {
        Ok(right) if right == shard => {}
        Ok(right) => {
            let text = format!("it is stored in shard {shard} but belongs to shard {right}; publish it again");
            job.task = Task::Fail(Error::poison(text));
        }
        Err(error) => job.task = Task::Fail(Error::poison(error)),
    }
    job
}

/// Returns whether a pending message is the run of a schedule.
fn is_run(pending: &PendingMessage) -> bool {
    let key = pending.ordering_key.as_ref();
    key.is_some_and(|key| *key == Slot::runs_key(&pending.message.subject))
}
