//! [`StoreSource`]: sends the [planner's](crate::engine::planner) requests, and turns dequeued messages into jobs.
//!
//! A stored job's path: [`StoreSource::plan`] sends a dequeue, [`StoreSource::admit`] decides where each message goes,
//! the scheduler starts it, [`process`](crate::engine::worker::process) runs it, and [`StoreSource::finish`] ends it.

mod changed_key;
mod crashes;
mod intake;
mod key_fairness;
mod requests;
mod returns;
mod skips;

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered, SelectAll};
use futures_util::{StreamExt, TryFutureExt};
use inbox_core::for_consumers::{self, Wakeup, meter};
use inbox_core::store::internal::Offer;
use inbox_core::uuid::Uuid;
use inbox_core::{PendingMessage, PendingState, Result, Update};
use tokio::sync::watch;
use tokio::time::Instant;

use self::intake::{Intake, Prepared};
use self::key_fairness::KeyFairness;
use self::requests::Response;
pub(crate) use self::requests::{give_back, listen_loop};
use self::returns::Returns;
use crate::engine::job::{Job, Task};
use crate::engine::options::StepMode;
use crate::engine::parts::Parts;
use crate::engine::planner::{self, DueTimes, Placement, Planner, Rates, Request, Situation, Step};
use crate::engine::scheduler::{Batch, DrainingKeys, FinishedBatch, KeyPosition, Scheduler, Source};
use crate::engine::worker::WorkerOutput;

pub(crate) struct StoreSource<'p> {
    parts: &'p Parts,
    pub(crate) planner: Planner<'p>,
    intake: Intake<'p>,
    key_fairness: KeyFairness,
    /// By shard index.
    returns: Vec<Returns>,
    /// The keys that wait for the result of the planner's round.
    draining: DrainingKeys,
    requests: FuturesUnordered<BoxFuture<'p, Result<Event>>>,
    wakeups: SelectAll<BoxStream<'static, Wakeup>>,
    /// Set while messages that we have skipped are overdue.
    no_consumer: Option<meter::Outage>,
}

pub(crate) enum Event {
    /// A shard has responded to the planner's request.
    Responded(usize, Response),
    Failed(usize, Request),
    /// A shard whose request had failed has responded again.
    Recovered(usize, Vec<PendingMessage>),
    /// A worker's follow-up has finished.
    FollowedUp(DueTimes),
    /// Unstarted messages are back in the shard with this index.
    Returned(usize, Vec<Update>),
    /// This process has enqueued a message.
    LocalWakeup(Wakeup),
    /// The store sent a notification about a new message.
    Notified,
    Offered(Offer),
}

impl<'p> StoreSource<'p> {
    pub(crate) fn new(parts: &'p Parts) -> Self {
        let next = |mut shard: watch::Receiver<Wakeup>| async {
            shard.changed().await.ok()?;
            let wakeup = *shard.borrow_and_update();
            Some((wakeup, shard))
        };
        let wakeups = parts.shards.iter().map(|shard| for_consumers::wakeups(&shard.inbox));
        let seed = parts.options.seed.unwrap_or_else(|| Uuid::new_v4().as_u64_pair().0);
        Self {
            parts,
            planner: Planner::new(&parts.options, &parts.signature, parts.shards.len(), seed),
            intake: Intake::new(parts),
            key_fairness: KeyFairness::default(),
            returns: parts.shards.iter().map(|_| Returns::default()).collect(),
            draining: DrainingKeys::default(),
            requests: FuturesUnordered::new(),
            wakeups: wakeups.map(|shard| stream::unfold(shard, next).boxed()).collect(),
            no_consumer: None,
        }
    }

    /// Returns whether the store had no due message, and none is known to have become due since.
    pub(crate) fn is_drained(&self, scheduler: &Scheduler, now: Instant) -> bool {
        let is_drained = |situation: &Situation| self.planner.is_drained(situation, now);
        !self.has_requests() && with_situation(self.parts, scheduler, true, 0, is_drained)
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Asks for a dequeue. We are not [drained](Self::is_drained) until that dequeue has finished.
    pub(crate) fn poll_now(&mut self, now: Instant) {
        self.planner.record(planner::Event::Due(DueTimes::now()), now);
    }

    /// Does what the planner asks for. Returns the time by which this must be called again.
    pub(crate) fn plan(&mut self, scheduler: &mut Scheduler, is_active: bool, now: Instant) -> Option<Instant> {
        let parts = self.parts;
        // A job that runs alone may crash the process, and our other leases would then have to expire.
        if scheduler.is_isolating() {
            self.release_all(scheduler.remove_unstarted());
        }
        let is_active = is_active && !scheduler.is_isolating();
        let is_new_round = !self.planner.is_in_round();
        let wake_at = loop {
            let (step, shares) = with_situation(parts, scheduler, is_active, self.returning(), |situation| {
                let step = (self.planner).next(situation, &mut parts.missing_destinations.lock(), now);
                (step, self.planner.shares(situation))
            });
            scheduler.set_shares(shares);
            match step {
                Step::Send(shard, request) => {
                    self.send(shard, request);
                    break None;
                }
                Step::Release => self.release_all(scheduler.remove_unstarted()),
                Step::Wait(time) => break time,
            }
        };
        if is_new_round {
            self.draining = scheduler.draining();
        }
        self.resume_keys(scheduler);
        wake_at
    }

    /// Returns whether a crash could strand the leases of jobs that are not in the scheduler.
    pub(crate) fn has_leases_in_transit(&self) -> bool {
        self.planner.is_in_round() || self.returning() > 0
    }

    /// Waits for the next event. During shutdown, only waits for requests that are already in flight. Cancel safe.
    pub(crate) async fn next(&mut self, is_running: bool) -> Option<Result<Event>> {
        tokio::select! {
            biased;
            Some(event) = self.requests.next() => Some(event),
            Some(wakeup) = self.wakeups.next(), if is_running => Some(Ok(Event::LocalWakeup(wakeup))),
            () = self.parts.notifications.notified(), if is_running => Some(Ok(Event::Notified)),
            offer = self.parts.offers.next(), if is_running => Some(Ok(Event::Offered(offer))),
            else => None,
        }
    }

    /// Handles an event from [`next`](Self::next). An error stops the consumer, whose shutdown releases the leases.
    pub(crate) fn receive(&mut self, event: Event, scheduler: &mut Scheduler) -> Result<()> {
        let (parts, now) = (self.parts, Instant::now());
        match event {
            Event::Responded(_, Response::Listed(names)) => self.planner.record(planner::Event::Listed(names), now),
            Event::Responded(shard, Response::Taken(take, taken)) => {
                let event = planner::Event::Taken {
                    take: &take,
                    taken: &taken,
                    latest_enqueue: requests::latest_enqueue(parts),
                    holds_keys: scheduler.has_keys(),
                };
                self.planner.record(event, now);
                (parts.missing_destinations.lock()).record_take(&take, &taken.messages, now);
                let is_full = taken.messages.len() == take.limit as usize;
                self.admit(shard, taken.messages, is_full, scheduler)?;
            }
            Event::Failed(shard, request) => {
                self.planner.record(planner::Event::Failed, now);
                let retry = requests::send_until_recovered(&parts.shards[shard], request);
                (self.requests).push(Box::pin(
                    retry.map_ok(move |messages| Event::Recovered(shard, messages)),
                ));
            }
            Event::Recovered(shard, messages) => {
                self.planner.record(planner::Event::Recovered(shard), now);
                self.admit(shard, messages, false, scheduler)?;
            }
            Event::FollowedUp(due_times) => self.planner.record(planner::Event::Due(due_times), now),
            Event::Returned(shard, updates) => {
                let lanes: BTreeSet<&str> = updates.iter().filter_map(|update| update.lane.as_deref()).collect();
                for lane in lanes {
                    self.planner.record(planner::Event::Stored(shard, lane), now);
                }
                self.poll_now(now);
                self.returns[shard].record_response();
                self.send_returns();
            }
            Event::LocalWakeup(wakeup) => self.planner.record(planner::Event::Woken(wakeup), now),
            Event::Notified => self.planner.record(planner::Event::Notified, now),
            Event::Offered(offer) => self.planner.record(planner::Event::Offered(offer), now),
        }
        self.resume_keys(scheduler);
        Ok(())
    }

    /// Gives each dequeued message to the scheduler, or returns it to the store. `is_full` is whether the dequeue
    /// returned as many messages as it asked for.
    fn admit(
        &mut self,
        shard: usize,
        mut messages: Vec<PendingMessage>,
        is_full: bool,
        scheduler: &mut Scheduler,
    ) -> Result<()> {
        let (parts, rates, now) = (self.parts, rates(self.parts), Instant::now());
        messages.iter().try_for_each(parts.check_taken)?;
        // Higher priorities get the limits' room first. The sort is stable, and a key's messages come from one lane.
        if messages.iter().any(|pending| !pending.lane.is_empty()) {
            messages.sort_by_cached_key(PendingMessage::priority);
        }
        let mut returned_keys = HashSet::new();
        for pending in messages {
            let (job, update) = match self.intake.prepare(shard, pending) {
                Prepared::Skip {
                    job,
                    update,
                    is_overdue,
                } => {
                    self.planner
                        .record(planner::Event::Skipped { job: &job, is_overdue }, now);
                    (job, update)
                }
                Prepared::Job(mut job) => {
                    let will_run = matches!(job.task, Task::Handle);
                    let moves = will_run && self.planner.place(&job, scheduler, &rates, now) == Placement::OwnLane;
                    let would_overtake = job.key().is_some_and(|key| returned_keys.contains(key));
                    if moves && job.late_id.is_none() {
                        let update = parts.move_to_own_lane(&job);
                        (job, update)
                    } else if would_overtake || is_full && self.should_yield(&job) {
                        let update = parts.shards[shard].leases.release_of(job.message().lease());
                        (job, update)
                    } else {
                        // The record that shows a job to be a likely duplicate could be purged while the job waits, so
                        // a worker has to check that before the move.
                        if moves {
                            job.task = Task::JoinBacklog;
                        }
                        changed_key::warn_if_changed(&parts.options, &job);
                        scheduler.add(job);
                        continue;
                    }
                }
            };
            self.returns[shard].push(update);
            returned_keys.extend(job.pending.ordering_key);
        }
        self.send_returns();
        scheduler.resume_refilled();
        if self.planner.has_overdue() != self.no_consumer.is_some() {
            let group = parts.shards[0].inbox.group();
            self.no_consumer = self.no_consumer.is_none().then(|| meter::no_consumer(group));
        }
        Ok(())
    }

    fn should_yield(&mut self, job: &Job) -> bool {
        let may_starve_keys = self.parts.options.step != StepMode::None && job.pending.state == PendingState::Waiting;
        may_starve_keys && self.key_fairness.should_yield(job.key())
    }

    /// Handles a worker's output. Batches from the broker come here too, because any batch can leave messages in the
    /// store.
    pub(crate) fn finish(&mut self, output: WorkerOutput, scheduler: &mut Scheduler) {
        let WorkerOutput {
            finished,
            due_times,
            moved,
            stored_lanes,
            follow_up,
        } = output;
        let (shard, now) = (finished.reservation.shard, Instant::now());
        if finished.reservation.source == Source::Store {
            // A batch that had a transaction conflict looks slow only because of its backoff. If it counted, we would
            // send more, smaller dequeues to a store that is already contended.
            let shows_speed = moved.is_empty() && !finished.requeued.iter().any(|job| job.conflicts.has_any());
            let (has_keys, elapsed) = (finished.reservation.has_keys(), shows_speed.then_some(finished.elapsed));
            self.planner.record(planner::Event::Finished { has_keys, elapsed }, now);
        }
        for update in moved {
            self.returns[shard].push(update);
        }
        for lane in stored_lanes {
            self.planner.record(planner::Event::Stored(shard, &lane), now);
        }
        self.planner.record(planner::Event::Due(due_times), now);
        if let Some(follow_up) = follow_up {
            self.requests.push(Box::pin(follow_up.map_ok(Event::FollowedUp)));
        }
        self.release_all(scheduler.finish(finished));
    }

    /// Returns a batch's messages to the store without running them. Later messages with the
    /// same ordering keys go back too, so that they do not run out of order.
    pub(crate) fn release_batch(&mut self, Batch { jobs, reservation }: Batch, scheduler: &mut Scheduler) {
        let mut finished = FinishedBatch::new(reservation, Duration::ZERO);
        finished.unsettled = jobs.iter().filter_map(KeyPosition::of).collect();
        let followers = scheduler.finish(finished);
        self.release_all(jobs.into_iter().chain(followers));
    }

    /// Returns unstarted jobs to their lanes.
    fn release_all(&mut self, jobs: impl IntoIterator<Item = Job>) {
        for job in jobs {
            let update = self.parts.shards[job.shard].leases.release_of(job.message().lease());
            self.returns[job.shard].push(update);
        }
        self.send_returns();
    }

    fn send(&self, shard: usize, mut request: Request) {
        let parts = self.parts;
        if let Request::Take(take) = &mut request {
            // A handler's transaction checks its lease, so the store may lose that lease in a crash. But if the handler
            // has caused the crash, its failures only count under a lease that survives.
            take.is_durable = parts.options.acts_before_transaction() || parts.counts.get().lost_leases > 0;
        }
        self.requests.push(Box::pin(async move {
            Ok(match requests::send(&parts.shards[shard], &request).await {
                Ok(response) => Event::Responded(shard, response),
                Err(_) => Event::Failed(shard, request),
            })
        }));
    }

    fn send_returns(&mut self) {
        for ((shard_index, returns), shard) in self.returns.iter_mut().enumerate().zip(&self.parts.shards) {
            if let Some(updates) = returns.next() {
                self.requests.push(Box::pin(async move {
                    give_back(shard, &updates).await?;
                    Ok(Event::Returned(shard_index, updates))
                }));
            }
        }
    }

    fn returning(&self) -> usize {
        let shards = self.returns.iter().zip(&self.parts.shards);
        let available = shards.filter(|(_, shard)| shard.health.is_available());
        available.map(|(returns, _)| returns.count()).sum()
    }

    fn resume_keys(&mut self, scheduler: &mut Scheduler) {
        if !self.planner.is_in_round() {
            scheduler.resume(std::mem::take(&mut self.draining));
        }
    }
}

fn rates(parts: &Parts) -> Rates {
    parts.rates.as_ref().map(|rates| rates.allowances()).unwrap_or_default()
}

fn with_situation<T>(
    parts: &Parts,
    scheduler: &Scheduler,
    is_active: bool,
    returning: usize,
    read: impl FnOnce(&Situation) -> T,
) -> T {
    read(&Situation {
        scheduler,
        rates: &rates(parts),
        is_active,
        returning,
        is_available: &|shard| parts.shards[shard].health.is_available(),
        is_drained: &|lane| parts.drain.as_ref().is_some_and(|drain| drain.has_cycle(lane)),
    })
}
