//! Carries out the [`Decision`] for each message of a batch.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::queue::Owner;
use inbox_core::{AfterUpdate, Delay, Error, Result, Transactions, Update, for_consumers};
use tokio::time::Instant;

use super::{early_end, rescue};
use crate::engine::acks::Reply;
use crate::engine::job::conflicts::Conflicts;
use crate::engine::job::decision::{Decision, Done, Requeue};
use crate::engine::job::failure::FinalFailure;
use crate::engine::job::log::{self, LogContext};
use crate::engine::job::{BatchLimit, DeliveryNumber, Job, Origin, ParkReason, Prefetch, Progress, Task, WaitingFor};
use crate::engine::options::{TimeSource, YEAR};
use crate::engine::parts::drain::Turn;
use crate::engine::parts::{Parts, Shard};
use crate::engine::planner::DueTimes;
use crate::engine::scheduler::{FinishedBatch, KeyPosition, Reservation};
use crate::engine::waits::own_transactions;

/// Limits how long the broker keeps a message for a hold, because an operator cannot shorten that wait.
const MAX_HOLD_NACK: Duration = Duration::from_secs(60 * 60);

/// What a worker returns to the consumer's loop.
pub(crate) struct WorkerOutput {
    pub(crate) finished: FinishedBatch,
    pub(crate) due_times: DueTimes,
    /// Unstarted messages that the main loop returns to the store, many per request.
    pub(crate) moved: Vec<Update>,
    /// The lanes in which the batch has left due jobs that the planner may not know of.
    pub(crate) stored_lanes: BTreeSet<String>,
    /// Finishes the messages of the batch that are still in progress, such as a relay's slow publishes. The main loop
    /// polls this future, so that the worker is free for the next batch.
    pub(crate) follow_up: Option<BoxFuture<'static, Result<DueTimes>>>,
}

/// Applies the decisions for a batch, and collects the replies for the broker and the results for the scheduler.
pub(crate) struct ResultCollector<'p> {
    parts: &'p Parts,
    shard: &'p Shard,
    replies: Vec<(DeliveryNumber, Reply, LogContext)>,
    processed: u64,
    requeued: Vec<Job>,
    unsettled: Vec<KeyPosition>,
    yield_until: Option<Instant>,
    due_times: DueTimes,
    moved: Vec<Update>,
    stored_lanes: BTreeSet<String>,
}

impl<'p> ResultCollector<'p> {
    pub(crate) fn new(parts: &'p Parts, shard: &'p Shard) -> Self {
        Self {
            parts,
            shard,
            replies: Vec::new(),
            processed: 0,
            requeued: Vec::new(),
            unsettled: Vec::new(),
            yield_until: None,
            due_times: DueTimes::default(),
            moved: Vec::new(),
            stored_lanes: BTreeSet::new(),
        }
    }

    /// Counts the processed messages, and queues the replies to the broker.
    pub(crate) fn report(&mut self) {
        self.parts
            .counts
            .processed(self.shard.inbox.group(), mem::take(&mut self.processed));
        self.parts.acks.reply(mem::take(&mut self.replies));
    }

    /// Returns the jobs that stay in memory for another transaction.
    pub(super) fn requeued(&mut self) -> &mut [Job] {
        &mut self.requeued
    }

    pub(super) fn into_output(self, reservation: Reservation, elapsed: Duration) -> WorkerOutput {
        let mut finished = FinishedBatch::new(reservation, elapsed);
        (finished.requeued, finished.unsettled) = (self.requeued, self.unsettled);
        finished.yield_until = self.yield_until;
        WorkerOutput {
            finished,
            due_times: self.due_times,
            moved: self.moved,
            stored_lanes: self.stored_lanes,
            follow_up: None,
        }
    }

    pub(crate) async fn apply(&mut self, job: Job, decision: Decision) -> Result<()> {
        let turn = self.parts.drain.as_ref().and_then(|_| match decision {
            Decision::Done(_) | Decision::Dead(_) => Some(Turn::Finished),
            Decision::Retry(..) | Decision::Postpone(..) => {
                Some(Turn::Returned(job.message().id, job.pending.lane.clone()))
            }
            _ => None,
        });
        // Box the rare cases to keep this future small, since every message goes through it.
        match decision {
            Decision::Done(done @ Done::Parked(ParkReason::Dead | ParkReason::InDoubt)) => {
                Box::pin(early_end::mark_aliases_processed(self.shard, job.aliases)).await?;
                self.done(job, done);
            }
            Decision::Done(done) => self.done(job, done),
            Decision::Requeue(requeue) => self.requeue(job, requeue),
            Decision::Retry(error, delay) => {
                let delay = delay.min(self.parts.options.max_retry_delay);
                Box::pin(self.fail(job, &error, Some(delay))).await?;
            }
            Decision::Postpone(error, delay) => Box::pin(self.postpone(job, &error, delay.min(YEAR))).await?,
            Decision::Backlog if job.origin == Origin::Store => {
                self.unsettled.extend(KeyPosition::of(&job));
                self.moved.push(self.parts.move_to_own_lane(&job));
            }
            Decision::Backlog => self.park(job, ParkReason::Throttled),
            Decision::AwaitSpace { error, delay, elapsed } => {
                Box::pin(self.await_space(job, &error, delay, elapsed)).await?;
            }
            Decision::QueueBehindKey => self.park(job, ParkReason::Unattempted),
            Decision::Dead(error) => Box::pin(self.fail(job, &error, None)).await?,
            Decision::HandleFailure(error) => self.queue_failure_handler(job, error),
            Decision::Rescue(error) => Box::pin(self.rescue(job, error)).await?,
            Decision::NotStored(error) => self.not_stored(job, &error),
            Decision::Nack(delay) => {
                self.parts.counts.in_flight(&job);
                self.finish_job(job, Reply::Nack(delay));
            }
            Decision::Abandon => {
                if job.origin == Origin::Store {
                    Box::pin(self.report_ended_lease(&job)).await;
                }
                self.finish_job(job, Reply::None);
            }
        }
        if let (Some(drain), Some(turn)) = (&self.parts.drain, turn) {
            drain.record(turn);
        }
        Ok(())
    }

    /// Ends the consumer's work on a message.
    fn finish_job(&mut self, job: Job, reply: Reply) {
        match job.origin {
            Origin::Broker(delivery) => self.replies.push((delivery, reply, job.into_log_context())),
            Origin::Store => {
                self.shard.leases.forget(job.message().lease());
                if !matches!(reply, Reply::Ack) {
                    self.unsettled.extend(KeyPosition::of(&job));
                }
            }
        }
    }

    fn done(&mut self, job: Job, done: Done) {
        match done {
            Done::Processed => {
                self.processed += 1;
                if let Task::HandleFailure(error) = &job.task {
                    self.parts.counts.handled_failure(&job, error);
                }
            }
            Done::Duplicate => {
                self.shard.reused_ids.check_skipped(&job);
                self.parts.counts.duplicate(&job);
            }
            Done::Parked(ParkReason::Dead) => self.parts.counts.dead(&job),
            // The checkpointer has logged the incident.
            Done::Parked(ParkReason::InDoubt) => self.parts.counts.count_dead(&job),
            Done::Parked(ParkReason::Retry(delay) | ParkReason::Postponed(delay)) => self.due_times.due.push(delay),
            Done::Parked(ParkReason::Throttled) => {
                self.stored_lanes.insert(self.parts.waiting_lane(&job).to_string());
            }
            Done::Parked(ParkReason::Suspect | ParkReason::Unattempted) => self.due_times.due.push(Duration::ZERO),
        }
        self.finish_job(job, Reply::Ack);
    }

    fn requeue(&mut self, mut job: Job, requeue: Requeue) {
        job.waiting_for = match requeue {
            Requeue::RateLimited(_) => Some(WaitingFor::RateLimit),
            Requeue::OutOfSpace(_) => Some(WaitingFor::Space),
            _ => None,
        };
        match requeue {
            Requeue::Unchanged => {}
            Requeue::RateLimited(time) => job.not_before = Some(time),
            Requeue::WithBatchLimit(size) => job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size)),
            Requeue::After(delay) | Requeue::OutOfSpace(delay) => {
                job.not_before = Some(Instant::now() + delay.min(YEAR));
                own_transactions::record_delay(&mut job, delay, &self.parts.options);
            }
            Requeue::AfterRejection(delay, size) => {
                job.not_before = Some(Instant::now() + delay);
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size));
            }
            Requeue::AfterConflict(size) => {
                job.conflicts.increment();
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size));
            }
            Requeue::ConflictBackoff(elapsed) => self.back_off(&mut job, elapsed),
            Requeue::AfterInterruption => {
                job.interruptions += 1;
                // The store became unavailable during this message's transaction. Once is an ordinary outage. If it
                // happens again, the message itself may be bringing the store down, so run it alone.
                if job.interruptions > 1 {
                    job.isolate();
                }
            }
        }
        job.has_started = true;
        self.requeued.push(job);
    }

    /// Delays a job whose transaction conflicted, so that other messages run first. The job then gets a transaction of
    /// its own, so that its next conflict does not roll back the work of other messages.
    fn back_off(&mut self, job: &mut Job, elapsed: Duration) {
        let (now, waited_before) = (Instant::now(), job.conflicts.backoff_duration());
        job.not_before = Some(now + job.conflicts.back_off(elapsed));
        job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
        self.yield_until = Some(now + elapsed);
        own_transactions::record_conflict(job, waited_before);
    }

    /// Ends the last attempt, but keeps the message's lease or delivery for the failure handler.
    fn queue_failure_handler(&mut self, mut job: Job, error: Error) {
        self.parts.counts.failed(&job, &error);
        if self.parts.options.is_leased() {
            // If a shutdown released the lease, the attempt would not count, and the step would start once too often.
            self.shard.leases.mark_spent(job.message().lease());
        }
        job.switch_to_failure_handler(FinalFailure {
            error,
            was_interrupted: false,
        });
        self.requeue(job, Requeue::Unchanged);
    }

    /// Reports `error`, and returns the error to store with the message.
    ///
    /// If a failure handler fails, operators need the handler's error, which is already counted. The exception is a new
    /// error that tells them that a retry is unsafe.
    fn report_failure<'e>(&self, job: &'e Job, error: &'e Error) -> &'e Error {
        let is_retry_unsafe = error.may_have_effects() || matches!(job.progress, Progress::Mismatch(_));
        match &job.task {
            Task::HandleFailure(original) if !is_retry_unsafe => {
                log::warn!(
                    job,
                    code = "failure_not_handled",
                    error = error.details(),
                    help = "`error` is the failure handler's or decoder's error; `inbox show MESSAGE_ID` gives the \
                            original one. Neither handler's writes were committed, but a retry can repeat external \
                            calls. Fix the cause, then run `inbox pending retry MESSAGE_ID --group GROUP`, which runs \
                            the normal handler first.",
                    "a message's failure handler failed too, or could not decode it; the message becomes a dead letter \
                     unless slow attempts remain"
                );
                original
            }
            _ => {
                self.parts.counts.failed(job, error);
                error
            }
        }
    }

    /// Ends a failed attempt. Without `retry_after`, the message becomes a dead letter.
    async fn fail(&mut self, mut job: Job, error: &Error, retry_after: Option<Duration>) -> Result<()> {
        let error = self.report_failure(&job, error).clone();
        let retries = job.retry(self.parts.options.retry);
        if retry_after.is_some() && retries.is_slow_after(job.message().attempt) {
            let is_first = !job.is_in_slow_attempt(retries);
            self.parts.counts.slow_retry(&job, &error, is_first);
        }
        job.set_failure(&error);
        match (self.shard.inbox.store().pending(), job.origin) {
            (None, _) => {
                let backoff = retry_after.unwrap_or_else(|| retries.pause_after(job.message().attempt));
                self.finish_job(job, Reply::Nack(backoff));
            }
            (Some(_), Origin::Broker(_)) => self.park(job, retry_after.map_or(ParkReason::Dead, ParkReason::Retry)),
            (Some(_), Origin::Store) => {
                let then = match retry_after {
                    Some(delay) => AfterUpdate::Due(delay),
                    None if job.pending.blocks_key => AfterUpdate::Block,
                    None => AfterUpdate::Dead,
                };
                let attempts = job.message().attempt;
                self.end_lease(job, attempts, then).await?;
            }
        }
        Ok(())
    }

    /// Writes a dequeued job's error and notes to the store, and ends its lease.
    async fn end_lease(&mut self, job: Job, attempts: u32, then: AfterUpdate) -> Result<()> {
        let lane = match then {
            AfterUpdate::Due(_) => self.parts.waiting_lane(&job),
            _ => job.fresh_lane(),
        };
        let update = Update::new(job.message().lease(), then)
            .attempts(attempts)
            .lane(lane.to_string());
        let updates = [update.error(&job.pending.error).notes(&job.pending.notes)];
        let write = || for_consumers::update(&self.shard.inbox, &updates);
        match (self.shard.health.retry(write).await?, then) {
            (0, _) => self.report_ended_lease(&job).await,
            (_, AfterUpdate::Due(delay)) => {
                self.due_times.due.push(delay);
                // Lower priorities would run until the planner has discovered the lane.
                if delay.is_zero() && lane.owner == Owner::Tenants {
                    self.stored_lanes.insert(lane.to_string());
                }
            }
            _ => self.parts.counts.dead(&job),
        }
        self.finish_job(job, Reply::None);
        Ok(())
    }

    /// Reports a lease that this consumer no longer has. That is a problem unless the job was canceled.
    async fn report_ended_lease(&self, job: &Job) {
        if for_consumers::is_canceled(&self.shard.inbox, job.message().id).await {
            tracing::debug!(parent: &job.span, "the message was canceled, so it does not run again");
        } else {
            self.parts.counts.lost_lease(job);
        }
    }

    /// Postpones a message by `delay` without counting the run as an attempt.
    async fn postpone(&mut self, mut job: Job, reason: &Error, delay: Duration) -> Result<()> {
        job.set_error(reason);
        self.parts.counts.postponed(&job, delay);
        if let Some(Delay::HoldBack(_)) = reason.delay() {
            // The handler asked to suspend its whole rate limit, for example after an HTTP 429. The message then waits
            // for the limit like all others, so that it resumes with them if an operator ends the hold early.
            if let Some(limiter) = &self.parts.rates {
                if limiter.hold(job.policy.as_deref(), delay, &job.pending.error).await {
                    let has_store = self.parts.supports_pending();
                    let delay = if has_store {
                        Duration::ZERO
                    } else {
                        delay.min(MAX_HOLD_NACK)
                    };
                    return self.defer(job, delay).await;
                }
            }
            if self.parts.options.time == TimeSource::Store {
                log::warn!(
                    job,
                    code = "hold_without_rate_limit",
                    help = "No data is at risk, but other messages keep calling the service that the handler wanted to \
                            back off from. Ask the developers to set a `rate_limit` on this handler's `Route`, which \
                            `Error::hold_back` needs.",
                    "a handler asked to pause all its messages, but has no rate limit to pause; only this message is \
                     delayed"
                );
            }
        }
        self.defer(job, delay).await
    }

    /// Delays a message until the store may have free space.
    ///
    /// The message preferably waits in the store, where an operator can discard it if it is what fills the disk. It
    /// waits in memory if it cannot be stored. It also stays in memory if its route's pre-transaction step has produced
    /// a result, because that result is not stored and the step would have to run again.
    async fn await_space(&mut self, mut job: Job, error: &Error, delay: Duration, elapsed: Duration) -> Result<()> {
        self.shard.health.space.warn(&job.pending, &job.span, error);
        let can_be_stored = self.parts.supports_pending() && !matches!(job.progress, Progress::Parked(_));
        if can_be_stored && !job.has_step_result() {
            job.set_error(error);
            return self.defer(job, delay).await;
        }
        if job.prefetch == Prefetch::Counted && self.shard.health.space.try_admit_probe(job.message().id) {
            job.prefetch = Prefetch::Exempt;
        }
        if job.should_yield() {
            self.yield_until = Some(Instant::now() + elapsed);
        }
        self.requeue(job, Requeue::OutOfSpace(delay));
        Ok(())
    }

    /// Makes a message wait in the store for `delay`, without counting an attempt. If the store cannot keep messages,
    /// nacks the message instead.
    async fn defer(&mut self, job: Job, delay: Duration) -> Result<()> {
        match (self.shard.inbox.store().pending(), job.origin) {
            (None, _) => self.finish_job(job, Reply::Nack(delay)),
            (Some(_), Origin::Broker(_)) => self.park(job, ParkReason::Postponed(delay)),
            (Some(_), Origin::Store) => {
                let attempts = job.message().attempt.saturating_sub(1);
                self.end_lease(job, attempts, AfterUpdate::Due(delay)).await?;
            }
        }
        Ok(())
    }

    /// Requeues the job so that its next transaction stores it as a pending message.
    fn park(&mut self, mut job: Job, reason: ParkReason) {
        (job.task, job.prepared, job.interruptions) = (Task::Park(reason), None, 0);
        job.conflicts = Conflicts::default();
        self.requeue(job, Requeue::Unchanged);
    }

    /// Handles a message that we tried to save in the store for later, but whose row the store rejected.
    ///
    /// Usually we nack the message, so that the broker redelivers it. A message with an ordering key stays in memory
    /// and is retried from there, because after a nack, later messages with that key would overtake it.
    fn not_stored(&mut self, mut job: Job, error: &Error) {
        self.parts.counts.not_stored(&job, error);
        let options = &self.parts.options;
        let max_backoff = job.retry(options.retry).pause_after(u32::MAX);
        (job.interruptions, job.conflicts) = (0, Conflicts::default());
        job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
        let delay = match job.task {
            // This message may have crashed a process, so we wanted to store it before running it, but the store
            // rejected it. After a nack, every redelivery would take the same path, and the message would never run.
            // Run it now instead, with nothing else in progress.
            Task::Park(ParkReason::Suspect) if !options.is_leased() => {
                job.task = Task::Handle;
                job.isolate();
                Duration::ZERO
            }
            _ if job.can_nack() => return self.finish_job(job, Reply::Nack(max_backoff)),
            Task::Park(ParkReason::Retry(delay)) => {
                job.task = Task::Handle;
                job.set_attempt(job.message().attempt + 1);
                delay
            }
            Task::Park(ParkReason::Postponed(delay)) => {
                job.task = Task::Handle;
                delay
            }
            Task::Park(ParkReason::Throttled) => {
                job.task = Task::Handle;
                max_backoff
            }
            _ => max_backoff,
        };
        self.requeue(job, Requeue::After(delay));
    }

    async fn rescue(&mut self, mut job: Job, error: Error) -> Result<()> {
        let Some(store) = self.shard.inbox.store().pending() else {
            return self.fail(job, &error, None).await;
        };
        self.parts.note_source(&mut job);
        let park_reason = rescue::rescue(self.shard, store, &self.parts.counts, &mut job, error).await?;
        self.done(job, Done::Parked(park_reason));
        Ok(())
    }
}
