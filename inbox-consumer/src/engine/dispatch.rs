//! The consumer's main loop. It feeds jobs from the broker and the store into the scheduler, and hands the scheduler's
//! batches to workers.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use inbox_core::{Error, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::engine::job::{Job, Task};
use crate::engine::options::Sources;
use crate::engine::parts::Parts;
use crate::engine::parts::drain::Drain;
use crate::engine::planner::Event;
use crate::engine::scheduler::{Batch, Scheduler, Shares};
use crate::engine::source::broker::BrokerSource;
use crate::engine::source::standby::Role;
use crate::engine::source::store::StoreSource;
use crate::engine::status::Status;
use crate::engine::worker::WorkerOutput;

/// How often the loop polls for state changes that do not wake it, such as the end of an outage.
const TICK: Duration = Duration::from_millis(100);

/// The future that processes one batch.
pub(crate) type Work = BoxFuture<'static, Result<WorkerOutput>>;

pub(crate) type StartWorker = Box<dyn Fn(Batch) -> Work + Send + Sync>;

pub(crate) struct Dispatcher<'p> {
    parts: &'p Parts,
    role: watch::Receiver<Result<Role>>,
    broker: BrokerSource<'p>,
    store: StoreSource<'p>,
    scheduler: Scheduler,
    /// Whether the consumer has ever reported a ready status, which includes standby and paused. We then never report
    /// `Starting` again. Otherwise, a standby consumer that becomes active would look unready until its first fetch.
    has_been_ready: bool,
}

impl<'p> Dispatcher<'p> {
    pub(crate) fn new(parts: &'p Parts, role: watch::Receiver<Result<Role>>, broker: BrokerSource<'p>) -> Self {
        let mut scheduler = Scheduler::new(&parts.options);
        scheduler.limiter.has_store = parts.supports_pending();
        Self {
            parts,
            role,
            broker,
            store: StoreSource::new(parts),
            scheduler,
            has_been_ready: false,
        }
    }

    /// Runs until the shutdown has begun and all workers and requests have finished. Passes errors to `stop`.
    pub(crate) async fn run(mut self, start_worker: StartWorker, stop: impl Fn(Error)) {
        let parts = self.parts;
        let mut workers = FuturesUnordered::new();
        let mut shutdown = pin!(parts.shutdown.cancelled());
        let mut timer = pin!(sleep(TICK));
        loop {
            let (now, is_running) = (Instant::now(), !parts.shutdown.is_cancelled());
            if is_running {
                let next_wake = self.dispatch(now, !workers.is_empty(), |batch| workers.push(start_worker(batch)));
                if timer.is_elapsed() || next_wake < timer.deadline() {
                    timer.as_mut().reset(next_wake);
                }
            } else {
                parts.status.report(Status::Stopping, false, now);
                parts.commits.next.set_wanted(false);
                while let Some(batch) = self.scheduler.next_suspects(now) {
                    workers.push(start_worker(batch));
                }
                self.scheduler.delay_isolated(false);
                self.scheduler.set_shares(Shares::UNLIMITED);
                while let Some(batch) = self.scheduler.next_started_batch(now) {
                    workers.push(start_worker(batch));
                }
            }
            let scheduler = &mut self.scheduler;
            let result = tokio::select! {
                biased;
                Some(event) = self.broker.next(is_running) => {
                    event.and_then(|event| self.broker.receive(event, &self.store.planner, scheduler))
                }
                Some(event) = self.store.next(is_running) => event.and_then(|event| self.store.receive(event, scheduler)),
                Some(output) = workers.next() => output.map(|output| self.store.finish(output, scheduler)),
                () = &mut shutdown, if is_running => Ok(()),
                () = &mut timer, if is_running => Ok(()),
                Ok(()) = self.role.changed(), if is_running => self.role.borrow().clone().map(drop),
                else => return,
            };
            result.unwrap_or_else(&stop);
            // Yield to the runtime now and then. If the store and the handler never return `Pending`, this loop would
            // otherwise starve the future that signals shutdown.
            tokio::task::consume_budget().await;
        }
    }

    /// Requests messages from the broker and the store, and starts batches on workers, as far as capacity allows.
    /// Returns the time by which it must be called again.
    fn dispatch(&mut self, now: Instant, has_workers: bool, mut start: impl FnMut(Batch)) -> Instant {
        let parts = self.parts;
        let activity = self.activity();
        let is_idle = self.scheduler.is_empty() && self.store.is_drained(&self.scheduler, now);
        let status = self.status(activity, has_workers);
        self.has_been_ready |= status.is_ready();
        parts.status.report(status, is_idle, now);
        // Tell the scheduler which shards are down, so that their messages do not tie up workers that healthy shards
        // could use. With a single shard, the workers simply wait for it to recover.
        if parts.shards.len() > 1 {
            for (shard_index, shard) in parts.shards.iter().enumerate() {
                self.scheduler.set_available(shard_index, shard.health.is_available());
            }
        }
        // A shard that starts late can still turn batches off.
        self.scheduler.allow_batches(parts.may_batch.load(Ordering::Relaxed));

        let is_active = activity == Status::Working;
        while let Some(batch) = self.scheduler.next_suspects(now) {
            start(batch);
        }
        let expects_suspects = is_active && self.broker.expects_suspects(&self.scheduler, now);
        if let Some(drain) = &parts.drain {
            self.report_to(drain, activity == Status::Paused, now);
        }
        let next_take = self.store.plan(&mut self.scheduler, is_active, now);
        // A job that must run alone first waits for the store to take back the others, which begins in the next call.
        let was_isolating = self.scheduler.is_isolating();
        (self.scheduler).delay_isolated(expects_suspects || !was_isolating || self.store.has_leases_in_transit());
        // An operator can pause the group. During a pause:
        // - Broker deliveries stay in memory, because a nack would raise their delivery count and could reorder them.
        // - Messages that came from the store go back to it, where operators can change them.
        let is_paused = activity == Status::Paused;
        self.scheduler.hold_deliveries(is_paused);
        while let Some(batch) = self.scheduler.next_batch(now) {
            // Even during a pause, finish a job that is on its last attempt and has already run its step (the hook that
            // runs before the transaction). Releasing the job would discard the step's result. The step would then run
            // again later, and exceed the attempt limit. The same holds for a leased step whose failure handler is due.
            let must_finish = |job: &Job| {
                let is_last = job.message().attempt >= job.retry(parts.options.retry).attempts();
                let handles_failure = matches!(job.task, Task::HandleFailure(_));
                let has_run = if handles_failure {
                    job.has_started
                } else {
                    is_last && job.has_step_result()
                };
                parts.options.is_leased() && has_run
            };
            if is_paused && !batch.jobs.iter().any(must_finish) {
                self.store.release_batch(batch, &mut self.scheduler);
            } else {
                self.store.planner.record(Event::Started(&batch.jobs), now);
                start(batch);
            }
        }
        let has_ready_jobs = self.scheduler.has_ready_jobs();
        // A lookup before the transaction needs a second connection, and a connection pooler may have none left.
        let looks_up = parts.shards[0].reused_ids.looks_up_collisions();
        parts.commits.next.set_wanted(has_ready_jobs && !looks_up);
        if !has_ready_jobs {
            parts.acks.flush_soon();
        }
        self.broker.start_fetch(&self.scheduler, is_active);
        let next_call = (self.scheduler.is_isolating() && !was_isolating).then_some(now);
        let times = next_take.into_iter().chain(next_call).chain(self.scheduler.next_wake());
        times.fold(now + TICK, Instant::min)
    }

    /// Tells `drain` if no due message is left that can run soon.
    fn report_to(&mut self, drain: &Drain, is_paused: bool, now: Instant) {
        if drain.needs_poll(self.parts.are_shards_available()) {
            self.store.poll_now(now);
        }
        let is_at_rest = self.scheduler.is_empty() && !self.store.has_requests();
        let rate = self.parts.rates.as_ref().and_then(|rates| rates.allowances().consumer);
        let is_held = rate.is_some_and(|rate| rate.has_long_wait);
        if is_at_rest && (is_paused || is_held || self.store.is_drained(&self.scheduler, now)) {
            drain.report_idle(is_paused);
        }
    }

    /// Returns [`Status::Working`] if the consumer may request messages, or else the status that explains why not.
    fn activity(&self) -> Status {
        match *self.role.borrow() {
            _ if self.parts.shards.iter().any(|shard| shard.pause.is_on()) => Status::Paused,
            Ok(Role::Active) => Status::Working,
            Ok(Role::StandingBy) => Status::StandingBy,
            Ok(Role::Undecided) | Err(_) => Status::Starting,
        }
    }

    fn status(&self, activity: Status, has_workers: bool) -> Status {
        let Parts {
            shards,
            broker_health,
            options,
            ..
        } = self.parts;
        let is_paused = activity == Status::Paused;
        match activity {
            _ if shards.iter().any(|shard| shard.health.is_down(is_paused)) => Status::StoreUnavailable,
            _ if broker_health.is_down() => Status::BrokerUnavailable,
            // A running batch can still start handlers.
            Status::Paused if has_workers => Status::Working,
            Status::Working | Status::Starting if self.has_been_ready => Status::Working,
            Status::Working if options.sources != Sources::Store && !broker_health.has_worked() => Status::Starting,
            activity => activity,
        }
    }
}
