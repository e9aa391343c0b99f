//! [`Inbox::process_batch`]: processes several messages in one transaction, and splits the batch if it fails.

use std::fmt;

use super::failure::Failure;
use crate::claim::Claim;
use crate::error::{BoxError, Error, Remains, Result};
use crate::inbox::deadline::Deadline;
use crate::inbox::{Inbox, boxed};
use crate::message::Delivery;
use crate::outcome::Outcome;
use crate::running_handler;
use crate::store::Transactions;
use crate::store::internal::fitting;
use crate::telemetry::meter;

/// # Processing a batch
impl<S: Transactions> Inbox<S> {
    /// Processes several messages in one transaction: claims them all, runs `handler` once with the new messages, and
    /// commits.
    ///
    /// If there are more messages than the store's [maximum batch size](Transactions::largest_batch), they are split
    /// across several transactions.
    ///
    /// `delivery_of` returns a message's id as a [`MessageId`](crate::MessageId), a [`Delivery`], or a `Result` of
    /// either. If it returns an error, that error becomes the message's outcome.
    ///
    /// The handler gets the new messages in their original order. If there are none, it does not run.
    ///
    /// If the handler fails, the transaction is rolled back and the batch is bisected: each half is processed
    /// separately, recursively, until only the bad message fails. The handler can therefore run several times for the
    /// same message. A handler that knows which message failed can return [`FailedAt`] to skip the search; the other
    /// messages are then processed without the failed message.
    ///
    /// Returns one outcome per message, in the same order. Acknowledge a message if its outcome [allows
    /// it](Outcome::may_acknowledge). If the store becomes unavailable, all remaining messages get that error.
    ///
    /// In a spawned task, `M` must be an owned type such as `Order`, not `&Order`, because the compiler cannot prove
    /// that the reference is `Send`.
    ///
    /// ```
    /// # use inbox_core::{Inbox, MemoryInbox, MessageId, Outcome};
    /// # struct Order { id: MessageId, cents: u64 }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
    /// # let orders = [Order { id: MessageId::new("a")?, cents: 100 }, Order { id: MessageId::new("b")?, cents: 50 }];
    /// let outcomes = inbox.process_batch(&orders, |order| order.id, async |tx, new| {
    ///     for order in new {
    ///         let cents = order.cents;
    ///         tx.apply(move |total| *total += cents);
    ///     }
    ///     Ok::<_, inbox_core::Error>(())
    /// }).await;
    /// for (_order, outcome) in orders.iter().zip(outcomes) {
    ///     if outcome?.may_acknowledge() { /* acknowledge the order's message */ }
    /// }
    /// # assert_eq!(inbox.store().state(|total| *total), 150);
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the current transaction behaves as in [`process`](Self::process). Parts of the batch
    /// that are already committed stay committed.
    #[must_use = "messages can fail; acknowledge each only if its outcome allows it"]
    pub async fn process_batch<M, D, E, F>(
        &self,
        messages: &[M],
        delivery_of: impl Fn(&M) -> D,
        handler: F,
    ) -> Vec<Result<Outcome<()>>>
    where
        D: TryInto<Delivery>,
        Error: From<D::Error>,
        F: AsyncFnOnce(&mut S::Tx, &[&M]) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let outcomes = self
            .run_batch(BatchOptions::new(), messages, delivery_of, handler)
            .await;
        // The default options never skip a message, so every outcome is `Some`.
        outcomes.into_iter().map_while(|outcome| outcome).collect()
    }

    /// Like [`process_batch`](Self::process_batch), with options. Returns one result per message, in the same order.
    ///
    /// ```
    /// # use inbox_core::{BatchOptions, BatchResult, Inbox, MemoryInbox, MessageId};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
    /// let ids = [MessageId::new("good")?, MessageId::new("bad")?, MessageId::new("later")?];
    /// let options = BatchOptions::new().stop_at_failure();
    /// let results = inbox.process_batch_with(options, &ids, |id| *id, async |_tx, new| {
    ///     if new.contains(&&ids[1]) { Err("no such customer") } else { Ok(()) }
    /// }).await;
    /// assert!(matches!(results[..], [BatchResult::Finished(_), BatchResult::Failed(_), BatchResult::NotAttempted]));
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the current transaction behaves as in [`process`](Self::process). Parts of the batch
    /// that are already committed stay committed.
    #[must_use = "messages can fail; acknowledge each only if its outcome allows it"]
    pub async fn process_batch_with<M, D, E, F>(
        &self,
        options: BatchOptions,
        messages: &[M],
        delivery_of: impl Fn(&M) -> D,
        handler: F,
    ) -> Vec<BatchResult>
    where
        D: TryInto<Delivery>,
        Error: From<D::Error>,
        F: AsyncFnOnce(&mut S::Tx, &[&M]) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let outcomes = self.run_batch(options, messages, delivery_of, handler).await;
        let results = outcomes.into_iter().map(|outcome| match outcome {
            Some(Ok(outcome)) => BatchResult::Finished(outcome),
            Some(Err(error)) => BatchResult::Failed(error),
            None => BatchResult::NotAttempted,
        });
        results.collect()
    }

    /// Processes a batch, retrying or splitting the parts that fail. Returns one entry per message, which is `None` if
    /// the message was not attempted.
    async fn run_batch<M, D, E, F>(
        &self,
        options: BatchOptions,
        messages: &[M],
        delivery_of: impl Fn(&M) -> D,
        handler: F,
    ) -> Vec<Option<Result<Outcome<()>>>>
    where
        D: TryInto<Delivery>,
        Error: From<D::Error>,
        F: AsyncFnOnce(&mut S::Tx, &[&M]) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let mut outcomes: Vec<Option<Result<Outcome<()>>>> = messages.iter().map(|_| None).collect();
        let mut batch = Vec::with_capacity(messages.len());
        for (position, message) in messages.iter().enumerate() {
            match delivery_of(message).try_into() {
                Ok(delivery) => batch.push((position, delivery)),
                Err(error) => {
                    outcomes[position] = Some(Err(error.into()));
                    if options.stops_at_failure {
                        break;
                    }
                }
            }
        }
        let mut attempts = self.attempts();
        let size = fitting(self.store(), usize::MAX);
        // A stack of the sub-batches left to process, with the earliest messages on top.
        let mut parts: Vec<_> = batch.chunks(size).rev().map(<[_]>::to_vec).collect();
        while let Some(mut part) = parts.pop() {
            let attempt = self.attempt_batch(messages, &part, handler.clone(), attempts.deadline);
            let failure = match attempt.await {
                Ok(done) => {
                    attempts.succeeded();
                    for ((position, _), outcome) in part.into_iter().zip(done) {
                        set_outcome(&mut outcomes[position], outcome);
                    }
                    continue;
                }
                Err(failure) => failure,
            };
            let Err(mut failure) = attempts.back_off_after(failure).await else {
                parts.push(part);
                continue;
            };
            if let [(position, _)] = part[..] {
                failure.failed_positions = vec![position];
            }
            for &position in &failure.failed_positions {
                set_outcome(&mut outcomes[position], Err(failure.error.clone()));
            }
            if failure.caused_by_store {
                // The store failed, so fail all remaining messages too. If a handler failed and then the rollback
                // failed, `failure.error` is the handler's error, which says nothing about the other messages. Give
                // them the rollback's error instead.
                let error = failure.rollback_error.unwrap_or(failure.error);
                for (position, _) in part.into_iter().chain(parts.into_iter().flatten()) {
                    set_outcome(&mut outcomes[position], Err(error.clone()));
                }
                break;
            }
            for &position in &failure.recorded_positions {
                outcomes[position] = Some(Err(failure.error.clone()));
            }
            tracing::debug!(
                error = failure.error.details(),
                messages = part.len(),
                "the batch failed; processing it in parts"
            );
            // Split this sub-batch at the first failed message, or in half if we don't know which message failed.
            let middle = failure
                .failed_positions
                .first()
                .map_or(part[part.len() / 2].0, |first| *first);
            part.retain(|(position, _)| !failure.failed_positions.contains(position));
            let mut after = part.split_off(part.partition_point(|(position, _)| *position < middle));
            if options.stops_at_failure
                && !(failure.failed_positions.is_empty() && failure.recorded_positions.is_empty())
            {
                // Stop at the failure: drop the later sub-batches (`parts`) and the rest of this one (`after`).
                //
                // We keep `after` if the handler may have committed the transaction itself, because its messages may
                // then already have records. The next attempt processes those that turn out to have no record. The
                // others keep their error.
                parts.clear();
                if failure.recorded_positions.is_empty() {
                    after.clear();
                }
            }
            parts.extend([after, part]);
        }
        for outcome in outcomes.iter().flatten() {
            meter::message(self.group(), outcome.as_ref());
        }
        outcomes
    }

    /// Makes one attempt to process a sub-batch in a single transaction. Each entry of `part` is an index into
    /// `messages` and that message's delivery.
    async fn attempt_batch<M, E, F>(
        &self,
        messages: &[M],
        part: &[(usize, Delivery)],
        handler: F,
        deadline: Deadline,
    ) -> Result<Vec<Result<Outcome<()>>>, Failure>
    where
        F: AsyncFnOnce(&mut S::Tx, &[&M]) -> Result<(), E>,
        E: Into<BoxError> + 'static,
    {
        if part.is_empty() {
            return Ok(Vec::new());
        }
        let deliveries: Vec<Delivery> = part.iter().map(|(_, delivery)| *delivery).collect();
        let (mut tx, claims) = self.begin(&deliveries, Some(deadline.time_left()), deadline).await?;
        let claimed = part.iter().zip(&claims);
        let new = claimed.filter(|(_, claim)| matches!(claim, Ok(Claim::New)));
        let new: Vec<usize> = new.map(|((position, _), _)| *position).collect();
        if new.is_empty() {
            let _ = deadline.wait(self.roll_back(tx)).await;
        } else {
            let new_messages: Vec<&M> = new.iter().map(|position| &messages[*position]).collect();
            let mut failed = Vec::new();
            self.store.limit_statements(&mut tx, deadline.time_left());
            let run = async {
                let _time = meter::time(self.group(), "handle");
                handler(&mut tx, &new_messages).await.map_err(|error| {
                    let (positions, cause) = FailedAt::split(error);
                    failed = positions;
                    self.handler_error(cause)
                })
            };
            let result = deadline.wait(running_handler::processing(self.group(), run)).await;
            if let Err(mut failure) = self.commit_or_roll_back(tx, result, deadline).await {
                failure.failed_positions = failed.iter().filter_map(|index| new.get(*index).copied()).collect();
                match failure.remains {
                    Remains::Undone => {}
                    // Part of the transaction was rolled back, so some of the handler's writes may be stored although
                    // no message is recorded as processed. Running the messages again could repeat those writes, so
                    // fail every message that the handler received.
                    Remains::MayHaveEffects { has_record: false } => failure.failed_positions = new,
                    // The handler may have run `COMMIT` itself, which also commits the records that mark these messages
                    // as processed. Handlers must not commit, so report an error even if all their writes were stored.
                    // `process` does the same.
                    Remains::MayHaveEffects { has_record: true } | Remains::Processed | Remains::NotRun => {
                        failure.recorded_positions = new;
                    }
                }
                return Err(failure);
            }
        }
        let mut outcomes = Vec::with_capacity(claims.len());
        for (claim, delivery) in claims.into_iter().zip(deliveries) {
            outcomes.push(match claim {
                Ok(Claim::New) => Ok(Outcome::Processed(())),
                Ok(Claim::Duplicate(processed)) => Ok(Outcome::Duplicate(processed)),
                Ok(Claim::InFlight(in_flight)) => Ok(self.resolve_in_flight(delivery, in_flight, deadline).await),
                Err(error) => Err(error),
            });
        }
        Ok(outcomes)
    }
}

/// The options of [`Inbox::process_batch_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BatchOptions {
    stops_at_failure: bool,
}

impl BatchOptions {
    /// Creates the default options, which [`Inbox::process_batch`] uses: if a message fails, the remaining messages are
    /// still processed.
    pub const fn new() -> Self {
        Self {
            stops_at_failure: false,
        }
    }

    /// Stops at the first message whose handler fails, and leaves the later messages
    /// [unattempted](BatchResult::NotAttempted). Use this to keep messages from being processed out of order.
    #[must_use]
    pub const fn stop_at_failure(mut self) -> Self {
        self.stops_at_failure = true;
        self
    }
}

/// What [`Inbox::process_batch_with`] did with one message.
#[derive(Debug, Clone)]
#[must_use = "acknowledge a message only if its outcome allows it"]
pub enum BatchResult {
    /// The message did not fail. Acknowledge it if the outcome [allows it](Outcome::may_acknowledge).
    Finished(Outcome<()>),
    /// The message failed. Do not acknowledge it.
    Failed(Error),
    /// The message was skipped because an earlier message failed. Nothing was stored for it, so do not acknowledge it.
    NotAttempted,
}

/// An error that tells [`Inbox::process_batch`] which messages of the batch failed.
///
/// ```
/// # use inbox_core::{BoxError, FailedAt, Inbox, MemoryInbox, MessageId};
/// # fn check(id: MessageId) -> Result<(), BoxError> { Ok(()) }
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
/// # let ids = [MessageId::new("a")?];
/// let outcomes = inbox.process_batch(&ids, |id| *id, async |_tx, new| {
///     for (position, &&id) in new.iter().enumerate() {
///         check(id).map_err(|error| FailedAt::new([position], error))?;
///     }
///     Ok::<_, BoxError>(())
/// }).await;
/// assert!(outcomes.iter().all(Result::is_ok));
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct FailedAt {
    positions: Vec<usize>,
    error: BoxError,
}

impl FailedAt {
    /// Reports that the messages at `positions` failed with `error`. The positions are indexes into the slice that the
    /// handler received, and must be in ascending order.
    pub fn new(positions: impl Into<Vec<usize>>, error: impl Into<BoxError>) -> Self {
        Self {
            positions: positions.into(),
            error: error.into(),
        }
    }

    /// Splits a batch handler's error into the failed positions and the underlying error. If `error` is not a
    /// `FailedAt`, returns it with no positions.
    ///
    /// Intended for consumers that run handlers themselves.
    pub fn split<E: Into<BoxError> + 'static>(error: E) -> (Vec<usize>, BoxError) {
        match boxed(error).downcast::<Self>() {
            Ok(at) => (at.positions, at.error),
            Err(error) => (Vec::new(), error),
        }
    }
}

impl fmt::Display for FailedAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the messages at positions {:?} failed", self.positions)
    }
}

impl std::error::Error for FailedAt {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.error)
    }
}

/// Sets a message's outcome. An earlier error is replaced only by `Outcome::Processed`.
///
/// Suppose that a handler runs `COMMIT` itself halfway through a batch, and then fails. All messages of the batch are
/// now recorded as processed, although some never ran. The next attempt reports them as duplicates. If that result
/// replaced the error, the caller would acknowledge and lose those messages.
fn set_outcome(earlier: &mut Option<Result<Outcome<()>>>, outcome: Result<Outcome<()>>) {
    if !matches!(earlier, Some(Err(_))) || matches!(outcome, Ok(Outcome::Processed(()))) {
        *earlier = Some(outcome);
    }
}
