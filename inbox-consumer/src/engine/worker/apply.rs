//! Carries out the [`Decision`] for each message of a batch.

use std::mem;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::{self};
use inbox_core::{Delay, Error, Lease, Result, Transactions};
use tokio::time::Instant;

use super::{early_end, rescue};
use crate::engine::acks::Reply;
use crate::engine::job::conflicts::Conflicts;
use crate::engine::job::decision::{Again, Decision, Done};
use crate::engine::job::late_id::{marker_to_keep, next_error};
use crate::engine::job::log::{self, Label};
use crate::engine::job::{Awaited, BatchLimit, DeliveryNumber, Job, Origin, Parking, Prefetch, Progress, Task};
use crate::engine::options::{TimeSource, YEAR};
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::{Finished, KeyPosition, Reservation};
use crate::engine::store::with_store_timeout;
use crate::engine::waits::own_transactions;
use crate::stored_texts::StoredError;

/// What a worker returns to the consumer's loop.
pub(crate) struct Worked {
    pub(crate) finished: Finished,
    pub(crate) due_times: DueTimes,
    pub(crate) postponed: Vec<Postponed>,
    /// Work on unsettled messages that continues without a worker.
    pub(crate) rest: Option<BoxFuture<'static, Result<DueTimes>>>,
}

/// A message that has not run, and goes back to the store together with others. Its lease is still renewed.
pub(crate) struct Postponed {
    pub(crate) lease: Lease,
    pub(crate) reason: String,
    /// It may wait longer, as the others do.
    pub(crate) delay: Duration,
    pub(crate) taker: Taker,
}

/// Which consumer should take a postponed message next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Taker {
    Any,
    Another,
}

/// What a worker knows about the messages that it has left in the store.
#[derive(Debug, Default)]
pub(crate) struct DueTimes {
    /// Messages are due after these times.
    pub(crate) due: Vec<Duration>,
    /// Leaves due messages to other consumers for this long, instead of an earlier such time. Wake-ups still count.
    pub(crate) quiet: Option<Duration>,
}

impl DueTimes {
    pub(crate) fn now() -> Self {
        Self {
            due: vec![Duration::ZERO],
            quiet: None,
        }
    }
}

/// Collects what the broker and the scheduler learn about a batch.
pub(crate) struct Results<'p> {
    parts: &'p Parts,
    shard: &'p Shard,
    replies: Vec<(DeliveryNumber, Reply, Label)>,
    processed: u64,
    again: Vec<Job>,
    unsettled: Vec<KeyPosition>,
    aside_until: Option<Instant>,
    due_times: DueTimes,
    postponed: Vec<Postponed>,
}

impl<'p> Results<'p> {
    pub(crate) fn new(parts: &'p Parts, shard: &'p Shard) -> Self {
        Self {
            parts,
            shard,
            replies: Vec::new(),
            processed: 0,
            again: Vec::new(),
            unsettled: Vec::new(),
            aside_until: None,
            due_times: DueTimes::default(),
            postponed: Vec::new(),
        }
    }

    /// Counts the processed messages, and queues the replies to the broker.
    pub(crate) fn report(&mut self) {
        self.parts
            .counts
            .processed(self.shard.inbox.group(), mem::take(&mut self.processed));
        self.parts.acks.reply(mem::take(&mut self.replies));
    }

    pub(super) fn into_worked(self, reservation: Reservation, took: Duration) -> Worked {
        let mut finished = Finished::new(reservation, took);
        (finished.again, finished.unsettled) = (self.again, self.unsettled);
        finished.aside_until = self.aside_until;
        Worked {
            finished,
            due_times: self.due_times,
            postponed: self.postponed,
            rest: None,
        }
    }

    pub(crate) async fn apply(&mut self, job: Job, decision: Decision) -> Result<()> {
        // The rare cases are boxed, so that the future of each message stays small.
        match decision {
            Decision::Done(done @ Done::Parked(Parking::Dead)) => {
                Box::pin(early_end::account_for(self.shard, job.aliases)).await?;
                self.done(job, done);
            }
            Decision::Done(done) => self.done(job, done),
            Decision::Again(again) => self.run_again(job, again),
            Decision::Retry(error, delay) => {
                let delay = delay.min(self.parts.options.longest_retry_delay);
                Box::pin(self.fail(job, &error, Some(delay))).await?;
            }
            Decision::Postpone(error, delay) => Box::pin(self.postpone(job, &error, delay.min(YEAR))).await?,
            Decision::Defer(reason, delay) if job.origin == Origin::Store => {
                let reason = self.wait_reason(&job, reason);
                self.pass_over(&job, reason, delay, Taker::Any);
            }
            Decision::Defer(reason, delay) | Decision::Later(reason, delay) => {
                let reason = self.wait_reason(&job, reason);
                Box::pin(self.defer(job, reason, delay)).await?;
            }
            Decision::AwaitSpace { error, delay, took } => Box::pin(self.await_space(job, &error, delay, took)).await?,
            Decision::Queue => self.park(job, Parking::Unattempted),
            Decision::Dead(error) => Box::pin(self.fail(job, &error, None)).await?,
            Decision::Rescue(error) => Box::pin(self.rescue(job, error)).await?,
            Decision::NotStored(error) => self.not_stored(job, &error),
            Decision::Return(delay) => {
                self.parts.counts.in_flight(&job);
                self.leave(job, Reply::Nack(delay));
            }
            Decision::Abandon => {
                if job.origin == Origin::Store {
                    self.parts.counts.lost_lease(&job);
                }
                self.leave(job, Reply::None);
            }
        }
        Ok(())
    }

    /// Ends the consumer's work on a message.
    fn leave(&mut self, job: Job, reply: Reply) {
        match job.origin {
            Origin::Broker(delivery) => self.replies.push((delivery, reply, job.into_label())),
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
            Done::Processed => self.processed += 1,
            Done::Duplicate => {
                self.shard.reused_ids.check_skipped(&job);
                self.parts.counts.duplicate(&job);
            }
            Done::Parked(Parking::Dead) => self.parts.counts.dead(&job),
            Done::Parked(Parking::Retry(delay) | Parking::Postponed(delay)) => self.due_times.due.push(delay),
            Done::Parked(Parking::Suspect | Parking::Unattempted) => self.due_times.due.push(Duration::ZERO),
        }
        self.leave(job, Reply::Ack);
    }

    fn run_again(&mut self, mut job: Job, again: Again) {
        job.awaits = match again {
            Again::RateLimited(_) => Some(Awaited::Turn),
            Again::OutOfSpace(_) => Some(Awaited::Space),
            _ => None,
        };
        match again {
            Again::Unchanged => {}
            Again::RateLimited(time) => job.not_before = Some(time),
            Again::AtMost(size) => job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size)),
            Again::After(delay) | Again::OutOfSpace(delay) => {
                job.not_before = Some(Instant::now() + delay.min(YEAR));
                own_transactions::note_delay(&mut job, delay, &self.parts.options);
            }
            Again::AfterRefusal(delay, size) => {
                job.not_before = Some(Instant::now() + delay);
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size));
            }
            Again::AfterConflict(size) => {
                job.conflicts.count_one();
                job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(size));
            }
            Again::Aside(took) => self.set_aside(&mut job, took),
            Again::AfterInterruption => {
                job.interruptions += 1;
                // Once is an ordinary outage. If it happens again, the message may be the cause.
                if job.interruptions > 1 {
                    job.isolate();
                }
            }
        }
        job.is_begun = true;
        self.again.push(job);
    }

    /// Lets other messages run before the job's next transaction, and keeps it from rolling their work back again.
    fn set_aside(&mut self, job: &mut Job, took: Duration) {
        let (now, lasted) = (Instant::now(), job.conflicts.lasted());
        job.not_before = Some(now + job.conflicts.set_aside(took));
        job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
        self.aside_until = Some(now + took);
        own_transactions::note_conflict(job, lasted);
    }

    /// Ends a failed attempt. Without `retry_after`, the message becomes a dead letter.
    async fn fail(&mut self, mut job: Job, error: &Error, retry_after: Option<Duration>) -> Result<()> {
        let inbox = &self.shard.inbox;
        self.parts.counts.failed(&job, error);
        job.pending.error = next_error(&job.pending, error);
        match (inbox.store().pending(), job.origin) {
            (None, _) => {
                let pause = || job.retry(self.parts.options.retry).pause_after(job.message().attempt);
                let pause = retry_after.unwrap_or_else(pause);
                self.leave(job, Reply::Nack(pause));
            }
            (Some(_), Origin::Broker(_)) => self.park(job, retry_after.map_or(Parking::Dead, Parking::Retry)),
            (Some(store), Origin::Store) => {
                let (key, token, error) = (job.pending.key(), job.message().token, &job.pending.error);
                let fail = || {
                    let request = if retry_after.is_none() && job.pending.blocks_key {
                        store.block(&key, token, error)
                    } else {
                        store.fail(&key, token, error, retry_after)
                    };
                    with_store_timeout(inbox, request)
                };
                match (self.shard.health.retry(fail).await?, retry_after) {
                    (true, Some(delay)) => self.due_times.due.push(delay),
                    (true, None) => self.parts.counts.dead(&job),
                    (false, _) => self.parts.counts.lost_lease(&job),
                }
                self.leave(job, Reply::None);
            }
        }
        Ok(())
    }

    /// Ends a run that does not count as an attempt.
    async fn postpone(&mut self, mut job: Job, reason: &Error, delay: Duration) -> Result<()> {
        job.pending.error = next_error(&job.pending, reason);
        self.parts.counts.postponed(&job, delay);
        if matches!(job.task, Task::PassOn(_)) {
            self.pass_over(&job, job.pending.error.clone(), delay, Taker::Another);
            return Ok(());
        }
        if let Some(Delay::HoldBack(_)) = reason.delay() {
            if let Some(limits) = &self.parts.limits {
                // It waits like the others, so that it comes back with them if an operator ends the hold.
                if let Some((reason, fallback_delay)) =
                    limits.hold(job.policy.as_deref(), delay, &job.pending.error).await
                {
                    let reason = self.wait_reason(&job, reason);
                    return self.defer(job, reason, fallback_delay).await;
                }
            }
            if self.parts.options.time == TimeSource::Store {
                log::warn!(
                    job,
                    "only this message is held back; give its route a `rate_limit` to stop the others"
                );
            }
        }
        let reason = job.pending.error.clone();
        self.defer(job, reason, delay).await
    }

    /// Returns the text to store for a message that waits for a limit. It replaces the message's error, so it must keep the id
    /// marker. In that case, this also resets the backoff of the searches for marked messages.
    fn wait_reason(&self, job: &Job, reason: String) -> String {
        let Some(marker) = marker_to_keep(&job.pending) else {
            return reason;
        };
        self.shard.marked_waits.send_replace(());
        StoredError::marked(marker, &reason)
    }

    /// Leaves it to the consumer's loop to postpone a message from the store.
    fn pass_over(&mut self, job: &Job, reason: String, delay: Duration, taker: Taker) {
        self.unsettled.extend(KeyPosition::of(job));
        self.postponed.push(Postponed {
            lease: job.message().lease(),
            reason,
            delay,
            taker,
        });
    }

    /// Prefers the store, where operators can discard a message that fills the disk by itself. But no step runs again.
    async fn await_space(&mut self, mut job: Job, error: &Error, delay: Duration, took: Duration) -> Result<()> {
        self.shard.health.space.warn(&job.pending, &job.span, error);
        let can_be_stored = self.parts.keeps_pending() && !matches!(job.progress, Progress::Parked(_));
        if can_be_stored && !job.has_step_result() {
            let reason = next_error(&job.pending, error);
            return self.defer(job, reason, delay).await;
        }
        if job.prefetch == Prefetch::Counted && self.shard.health.space.admit_another(job.message().id) {
            job.prefetch = Prefetch::Exempt;
        }
        if job.gives_way() {
            self.aside_until = Some(Instant::now() + took);
        }
        self.run_again(job, Again::OutOfSpace(delay));
        Ok(())
    }

    /// Lets a message wait outside the consumer, without using an attempt.
    async fn defer(&mut self, mut job: Job, reason: String, delay: Duration) -> Result<()> {
        let inbox = &self.shard.inbox;
        job.pending.error = reason;
        match (inbox.store().pending(), job.origin) {
            (None, _) => self.leave(job, Reply::Nack(delay)),
            (Some(_), Origin::Broker(_)) => self.park(job, Parking::Postponed(delay)),
            (Some(_), Origin::Store) => {
                let lease = [job.message().lease()];
                let postpone = || for_consumers::postpone(inbox, &lease, &job.pending.error, delay);
                match self.shard.health.retry(postpone).await? {
                    0 => self.parts.counts.lost_lease(&job),
                    _ => self.due_times.due.push(delay),
                }
                self.leave(job, Reply::None);
            }
        }
        Ok(())
    }

    /// Lets the job's next transaction take it over from the broker.
    fn park(&mut self, mut job: Job, why: Parking) {
        (job.task, job.prepared, job.interruptions) = (Task::Park(why), None, 0);
        job.conflicts = Conflicts::default();
        self.run_again(job, Again::Unchanged);
    }

    /// Retries a message without the store. If it has an ordering key, it stays in the consumer and blocks that key.
    fn not_stored(&mut self, mut job: Job, error: &Error) {
        self.parts.counts.not_stored(&job, error);
        let options = &self.parts.options;
        let longest_pause = job.retry(options.retry).pause_after(u32::MAX);
        (job.interruptions, job.conflicts) = (0, Conflicts::default());
        job.batch_limit = job.batch_limit.min(BatchLimit::AtMost(1));
        let delay = match job.task {
            // Otherwise, it would never run again, because each redelivery is a suspect.
            Task::Park(Parking::Suspect) if !options.is_leased() => {
                job.task = Task::Handle;
                job.isolate();
                Duration::ZERO
            }
            _ if job.can_return() => return self.leave(job, Reply::Nack(longest_pause)),
            Task::Park(Parking::Retry(delay)) => {
                job.task = Task::Handle;
                job.pending.message.attempt += 1;
                job.span = job.message().span(&job.pending.group);
                delay
            }
            Task::Park(Parking::Postponed(delay)) => {
                job.task = Task::Handle;
                delay
            }
            _ => longest_pause,
        };
        self.run_again(job, Again::After(delay));
    }

    async fn rescue(&mut self, mut job: Job, error: Error) -> Result<()> {
        let Some(store) = self.shard.inbox.store().pending() else {
            return self.fail(job, &error, None).await;
        };
        let parking = rescue::rescue(self.shard, store, &self.parts.counts, &mut job, error).await?;
        self.done(job, Done::Parked(parking));
        Ok(())
    }
}
