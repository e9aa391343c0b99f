//! [`Inbox::process`]: begins a transaction, claims the message, runs the handler, and commits.
//!
//! Start with [`Inbox::attempt`], which performs these steps once. The functions above it add the retry loop for
//! temporary failures.

use super::attempts::Attempts;
use super::failure::Failure;
use crate::claim::Claim;
use crate::error::{BoxError, Result};
use crate::inbox::Inbox;
use crate::inbox::deadline::Deadline;
use crate::message::Delivery;
use crate::outcome::Outcome;
use crate::running_handler;
use crate::store::Transactions;
use crate::telemetry::meter;
#[cfg(doc)]
use crate::{Error, ErrorKind};

/// # Processing a message
impl<S: Transactions> Inbox<S> {
    /// Processes a message: begins a transaction, claims the message, runs `handler` in the transaction, and commits.
    ///
    /// If the message was already processed, or another consumer is processing it, the handler does not run. If the
    /// handler or the store fails, the transaction is rolled back.
    ///
    /// After a temporary failure, the whole transaction is retried according to the
    /// [`RetryPolicy`](crate::RetryPolicy), within the [timeout](Self::with_time_limit). Temporary failures are
    /// deadlocks, serialization failures, lost connections, and errors that the handler creates with
    /// [`Error::transient`]. A database error is treated the same way whether it comes from the inbox's statements or
    /// the handler's.
    ///
    /// # Examples
    ///
    /// ```
    /// use inbox_core::{Inbox, MemoryInbox, MessageId};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing")?;
    /// let id = MessageId::new("order-17")?;
    ///
    /// for _delivery in 0..2 {
    ///     let outcome = inbox.process(id, async |tx| {
    ///         tx.apply(|invoices| invoices.push("invoice for order 17"));
    ///         Ok::<_, inbox_core::Error>(())
    ///     }).await?;
    ///     if outcome.may_acknowledge() { /* acknowledge the message */ }
    /// }
    /// assert_eq!(inbox.store().state(Vec::len), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Writing a handler
    ///
    /// The handler must not commit or roll back. The transaction holds locks while the handler runs, so do slow work,
    /// such as calling another service, before you call `process`.
    ///
    /// Write the handler as an async closure: `async |tx| { .. }`, not `|tx| async { .. }`. The closure is cloned for
    /// each attempt, so everything that it captures must be `Clone` (shared references are). If the closure uses `?`,
    /// name the error type in its last line: `Ok::<_, MyError>(())`.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future before the commit, nothing is stored. If you drop it during the commit, the commit may or
    /// may not succeed. If it succeeds, the next delivery is a duplicate.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Handler`] if the handler fails. The handler's error is the source; see [`Error::downcast_ref`].
    ///   If the handler returns an inbox [`Error`], `process` returns that error unchanged.
    /// - A [retryable](Error::is_retryable) error if all attempts failed. Do not acknowledge the message, so that the
    ///   broker delivers it again.
    /// - [`ErrorKind::PayloadMismatch`] if the message was already processed with a different payload.
    /// - [`ErrorKind::TransactionEnded`] if the handler committed or rolled back the transaction itself, either in this
    ///   call or in an earlier process that crashed. If [`Error::may_have_effects`] returns `true`, check what was
    ///   stored before you retry.
    /// - The errors of [`Transactions`] and [`InboxStore`](crate::InboxStore).
    ///
    /// A non-retryable error will recur on the next delivery, so move the message to a dead letter queue.
    ///
    /// # Panics
    ///
    /// Panics if the handler panics. The transaction is rolled back.
    pub async fn process<T, E, F>(&self, delivery: impl Into<Delivery>, handler: F) -> Result<Outcome<T>>
    where
        F: AsyncFnOnce(&mut S::Tx) -> Result<T, E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let outcome = self.run(delivery.into(), handler).await;
        meter::message(self.group(), outcome.as_ref());
        outcome
    }

    /// Processes a message with retries, like [`process`](Self::process), but does not record the outcome in the
    /// metrics.
    pub(crate) async fn run<T, E, F>(&self, delivery: Delivery, handler: F) -> Result<Outcome<T>>
    where
        F: AsyncFnOnce(&mut S::Tx) -> Result<T, E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let mut attempts = self.attempts();
        loop {
            match self.attempt(delivery, handler.clone(), attempts.deadline).await {
                Ok(outcome) => return Ok(outcome),
                Err(failure) => attempts.back_off_after(failure).await?,
            }
        }
    }

    /// Makes a single attempt, in one transaction. Returns [`Outcome::Processed`] only after the commit has succeeded.
    async fn attempt<T, E, F>(&self, delivery: Delivery, handler: F, deadline: Deadline) -> Result<Outcome<T>, Failure>
    where
        F: AsyncFnOnce(&mut S::Tx) -> Result<T, E>,
        E: Into<BoxError> + 'static,
    {
        // `begin` also claims the message. If the message is new, `tx` now contains its record.
        let (mut tx, mut claims) = self.begin(&[delivery], Some(deadline.time_left()), deadline).await?;
        match claims.remove(0) {
            Ok(Claim::New) => {
                self.store.limit_statements(&mut tx, deadline.time_left());
                let run = async {
                    let _time = meter::time(self.group(), "handle");
                    handler(&mut tx).await.map_err(|error| self.handler_error(error))
                };
                let result = deadline.wait(running_handler::processing(self.group(), run)).await;
                self.commit_or_roll_back(tx, result, deadline)
                    .await
                    .map(Outcome::Processed)
            }
            // For a duplicate or an in-flight message, `tx` has written nothing, so we can ignore a failed rollback.
            Ok(Claim::Duplicate(processed)) => {
                let _ = deadline.wait(self.roll_back(tx)).await;
                Ok(Outcome::Duplicate(processed))
            }
            Ok(Claim::InFlight(in_flight)) => {
                let _ = deadline.wait(self.roll_back(tx)).await;
                // Usually `Outcome::InFlight`. But a leased message is also reported as in flight if our lease is gone
                // because the message has been processed. In that case, this returns `Outcome::Duplicate`.
                Ok(self.resolve_in_flight(delivery, in_flight, deadline).await)
            }
            Err(error) => Err(self.abort(tx, Failure::from_claim_error(error), deadline).await),
        }
    }

    /// Creates the retry state for one call, and starts the call's timeout.
    pub(crate) fn attempts(&self) -> Attempts<'_> {
        let longest_wait = self.store.longest_wait();
        Attempts::new(self.retry, self.time_limit, longest_wait, self.group())
    }
}
