//! Processes batches of messages in transactions, and decides what happens to messages that fail.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use inbox_core::PendingState::{Dead, Waiting};
use inbox_core::{
    BoxError, Error, ErrorKind, FailedAt, InFlight, Message, Outcome, PendingMessage, Result, Transactions, meter,
};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;
use tracing::Instrument;

use crate::Broker;
use crate::deliveries::AckKind;
use crate::engine::{ALL, Engine, STORE_TIMEOUT};
use crate::job::{Job, Next};

/// How often a handler may start in one attempt if the store becomes unavailable each time. After that, the attempt
/// fails, because the message may be the cause.
const MAX_STARTS: u32 = 5;

/// How long the broker waits before it redelivers a message that another consumer is processing.
const IN_FLIGHT_DELAY: Duration = Duration::from_secs(1);

impl<B: Broker, S: Transactions, P, H, T> Engine<B, S, P, H>
where
    P: AsyncFnOnce(&Message) -> Result<T> + Clone,
    H: AsyncFnOnce(&mut S::Tx, &Message, &T) -> Result<()> + Clone,
{
    /// Processes messages until each of them can be acknowledged or returned to the broker. Then does this.
    pub(crate) async fn process(&self, mut jobs: Vec<Job<T>>, slot: Option<SemaphorePermit<'_>>) -> Result<()> {
        let has_suspect = |jobs: &[Job<T>]| jobs.iter().any(|job| job.is_suspect);
        let permits = if has_suspect(&jobs) { ALL } else { 1 };
        let running = self.running.acquire_many(permits).await;
        let mut acks = Vec::with_capacity(jobs.len());
        while !jobs.is_empty() {
            let together = if has_suspect(&jobs) { 1 } else { jobs.len() };
            self.prepare_all(&mut jobs[..together]).await;
            let outcomes = self.run_together(&jobs[..together]).await;
            // With ordering keys, messages wait until the store has an earlier one that failed.
            let later = jobs.split_off(outcomes.len());
            let mut again = Vec::new();
            for (mut job, outcome) in jobs.into_iter().zip(outcomes) {
                let ack = match outcome {
                    Ok(outcome) => Some(self.succeeded(&job, &outcome)),
                    Err(error) => self.failed(&mut job, &error).await?,
                };
                match ack {
                    Some(ack) => acks.push((job, ack)),
                    None => again.push(job),
                }
            }
            if has_suspect(&again) {
                // Wait until the store is available.
                self.ask(|| self.inbox.probe()).await?;
            }
            again.extend(later);
            jobs = again;
        }
        drop((slot, running));
        join_all(acks.into_iter().map(|(job, ack)| self.acknowledge(job, ack))).await;
        Ok(())
    }

    /// Runs the step before the transaction, for all messages at the same time.
    async fn prepare_all(&self, jobs: &mut [Job<T>]) {
        let unprepared = jobs.iter_mut().filter(|job| matches!(job.next, Next::Prepare));
        join_all(unprepared.map(async |job| {
            let prepared = self.bounded(job, self.prepare.clone()(&job.pending.message)).await;
            job.next = prepared.map_or_else(Next::Fail, Next::Handle);
        }))
        .await;
    }

    /// Runs one transaction for all messages, and returns their outcomes. With ordering keys, the messages after a failed
    /// one have no outcome.
    async fn run_together(&self, jobs: &[Job<T>]) -> Vec<Result<Outcome<()>>> {
        let handler = async |tx: &mut S::Tx, new: &[&Job<T>]| {
            let mut blocked = self.blocked_keys(tx, new).await?;
            for (position, job) in new.iter().enumerate() {
                let key = job.pending.ordering_key.as_ref();
                let done = match &job.next {
                    Next::Park(delay) => {
                        blocked.extend(key.filter(|_| job.pending.state != Dead).cloned());
                        self.park(tx, &job.pending, *delay).await
                    }
                    Next::Handle(prepared) if !key.is_some_and(|key| blocked.contains(key)) => {
                        job.runs.fetch_add(1, Ordering::Relaxed);
                        let handled = self.handler.clone()(tx, &job.pending.message, prepared);
                        self.bounded(job, handled).await
                    }
                    // The message waits in the store for an earlier one.
                    _ => {
                        job.runs.store(0, Ordering::Relaxed);
                        let mut waiting = job.pending.clone();
                        waiting.message.attempt = 0;
                        self.park(tx, &waiting, Duration::ZERO).await
                    }
                };
                done.map_err(|error| FailedAt::new([position], error))?;
            }
            Ok::<_, BoxError>(())
        };
        self.inbox.process_batch(jobs, Job::claim, handler).await
    }

    /// Returns the ordering keys of messages from the broker that must wait for earlier messages in the store.
    async fn blocked_keys(&self, tx: &mut S::Tx, new: &[&Job<T>]) -> Result<Vec<String>> {
        let delivered = new.iter().filter(|job| job.delivery.is_some());
        let keys: Vec<String> = delivered.filter_map(|job| job.pending.ordering_key.clone()).collect();
        match self.inbox.store().pending() {
            Some(store) if !keys.is_empty() => store.blocked_keys(tx, self.inbox.group(), &keys).await,
            _ => Ok(Vec::new()),
        }
    }

    /// Stores a pending message.
    async fn park(&self, tx: &mut S::Tx, message: &PendingMessage, delay: Duration) -> Result<()> {
        match self.inbox.store().pending() {
            Some(store) if store.park(tx, message, delay).await? => Ok(()),
            _ => Err(Error::new(
                ErrorKind::InFlight,
                "another consumer holds a lease on the message",
            )),
        }
    }

    /// Runs a step or handler of the application. Returns an error if it panics or takes too long.
    pub(crate) async fn bounded<R>(&self, job: &Job<T>, step: impl Future<Output = Result<R>>) -> Result<R> {
        let limit = self.options.handler_timeout;
        // The step is dropped inside this block, so that a panic during the drop is caught too.
        let step = async { timeout(limit, step).await }.instrument(job.span.clone());
        let text = match AssertUnwindSafe(step).catch_unwind().await {
            // An immediate retry only helps after a conflict with another transaction.
            Ok(Ok(Err(error))) if error.is_retryable() && error.kind() != ErrorKind::Conflict => {
                return Err(Error::of_handler(ErrorKind::Handler, error));
            }
            Ok(Ok(result)) => return result,
            Ok(Err(_elapsed)) => format!("the handler was cancelled because it took longer than {limit:?}"),
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                format!("the handler panicked: {}", text.unwrap_or("no message"))
            }
        };
        Err(Error::new(ErrorKind::Handler, text))
    }

    /// Counts the outcome of a message that did not fail, and returns what to tell the broker.
    fn succeeded(&self, job: &Job<T>, outcome: &Outcome<()>) -> AckKind {
        match (outcome, &job.next) {
            (Outcome::Processed(()), Next::Park(_)) => self.report_pending(job),
            // The handler did not run, because the message waits in the store for an earlier one.
            (Outcome::Processed(()), _) if job.runs.load(Ordering::Relaxed) == 0 => {}
            _ => self.counts.add_message(self.inbox.group(), Ok(outcome)),
        }
        match outcome {
            Outcome::InFlight(in_flight) => AckKind::Nack(in_flight.retry_after.unwrap_or(IN_FLIGHT_DELAY)),
            _ => AckKind::Ack,
        }
    }

    /// Decides what happens to a message that failed. Returns `None` if it needs another transaction now.
    async fn failed(&self, job: &mut Job<T>, error: &Error) -> Result<Option<AckKind>> {
        // Later messages with the same ordering key must not overtake a message because the store is busy.
        let is_busy = error.kind() == ErrorKind::Busy && job.pending.ordering_key.is_none();
        if is_busy || error.kind() == ErrorKind::InFlight {
            if let (None, Some(store)) = (job.delivery, self.inbox.store().pending()) {
                let key = job.pending.key();
                self.ask(|| store.release(&key, job.pending.message.token)).await?;
            }
            return Ok(Some(self.succeeded(job, &Outcome::InFlight(InFlight::new()))));
        }
        if self.is_of_store(job, error).await {
            job.is_suspect = true;
            if matches!(job.next, Next::Fail(_)) {
                job.next = Next::Prepare;
            }
            return Ok(None);
        }
        let text = error.details();
        if matches!(job.next, Next::Park(_)) {
            self.ask(|| self.inbox.probe()).await?;
            tracing::error!(parent: &job.span, error = text, "cannot store the message; returning it to the broker");
            return Ok(Some(AckKind::Nack(self.options.retry.pause_after(u32::MAX))));
        }
        self.counts.add_message(self.inbox.group(), Err(error));
        tracing::warn!(parent: &job.span, error = text, "the message failed");
        job.pending.error = text;
        self.retry_later(job, error).await
    }

    /// Returns whether the store is to blame for an error, and not the message.
    async fn is_of_store(&self, job: &Job<T>, error: &Error) -> bool {
        match job.next {
            Next::Park(_) => error.is_retryable(),
            _ if job.runs.load(Ordering::Relaxed) >= MAX_STARTS => false,
            _ if error.is_retryable() => error.kind() != ErrorKind::Conflict,
            // A temporary error of the handler is the store's fault if the store does not answer now.
            _ => {
                let is_temporary = error.downcast_ref().is_some_and(Error::is_retryable);
                is_temporary && !matches!(timeout(STORE_TIMEOUT, self.inbox.probe()).await, Ok(Ok(())))
            }
        }
    }

    /// Schedules the next attempt, or makes the message a dead letter. Returns the same as [`failed`](Self::failed).
    async fn retry_later(&self, job: &mut Job<T>, error: &Error) -> Result<Option<AckKind>> {
        let kind = error.kind();
        let (retry, key, attempt) = (self.options.retry, job.pending.key(), job.pending.message.attempt);
        let pause = retry.pause_after(attempt);
        let Some(store) = self.inbox.store().pending() else {
            return Ok(Some(AckKind::Nack(pause)));
        };
        // If the handler committed the transaction itself, the message counts as processed, but effects may be missing.
        let is_committed = kind == ErrorKind::TransactionEnded
            && error.early_end() != Some(inbox_core::EarlyEnd::RolledBack)
            && self.ask(|| self.inbox.find_processed(key.id().into())).await?.is_some();
        let is_last = is_committed || kind == ErrorKind::Poison || attempt >= retry.attempts();
        job.pending.state = if is_last { Dead } else { Waiting };
        if is_committed {
            self.ask(|| self.park_processed(&job.pending)).await?;
        } else if job.delivery.is_some() {
            job.next = Next::Park(pause);
            return Ok(None);
        } else {
            let PendingMessage { message, error, .. } = &job.pending;
            let retry_after = (!is_last).then_some(pause);
            if !self.ask(|| store.fail(&key, message.token, error, retry_after)).await? {
                return Ok(Some(AckKind::Ack)); // The lease is lost, so another consumer has the message.
            }
        }
        self.report_pending(job);
        Ok(Some(AckKind::Ack))
    }

    /// Stores a pending message that already has a record.
    async fn park_processed(&self, message: &PendingMessage) -> Result<()> {
        let store = self.inbox.store();
        let mut tx = store.begin().await?;
        let _ = store
            .try_claim(&mut tx, &message.group, message.message.id.into())
            .await?;
        self.park(&mut tx, message, Duration::ZERO).await?;
        store.commit(tx).await
    }

    /// Counts and logs a message that is now pending in the store.
    fn report_pending(&self, job: &Job<T>) {
        let error = &job.pending.error;
        if job.pending.state == Dead {
            self.counts.add(|counts| counts.dead += 1);
            meter::dead_letter(self.inbox.group());
            tracing::error!(parent: &job.span, error, "the message became a dead letter");
        } else if error.is_empty() {
            self.due.notify_waiters();
        }
    }
}
