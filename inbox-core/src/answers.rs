//! Stored answers: [`Inbox::process_with_answer`] saves a handler's result in the message's record, and returns it
//! again for duplicates.

use crate::claim::{InFlight, Processed};
use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::{Delivery, MessageId};
use crate::outcome::Outcome;
use crate::running_handler::resolution_of;
use crate::store::Transactions;
use crate::store::types::{PendingState, Resolution};

/// The result of [`Inbox::process_with_answer`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "the sender is waiting for the answer"]
pub enum Answer {
    /// The handler ran and returned this answer. Both the handler's changes and the answer are committed.
    New(Vec<u8>),
    /// The message was already processed, so the handler did not run. Contains the answer that was stored when the
    /// message was first processed.
    Repeated(Vec<u8>),
    /// The message was already processed, but no answer was stored, for example because it went through
    /// [`Inbox::process`].
    Missing(Processed),
    /// The message is not processed yet. Either another consumer is processing it, or it is [pending](crate::Pending)
    /// in the store, for example waiting for a retry.
    InFlight(InFlight),
}

/// # For applications: stored answers
impl<S: Transactions> Inbox<S> {
    /// The maximum size of an answer: 1 MiB.
    pub const MAX_ANSWER_BYTES: usize = 1 << 20;

    /// Processes a message like [`process`](Self::process), and stores the handler's result (the *answer*) in the
    /// message's record. Duplicates get the stored answer.
    ///
    /// Use this when the sender retries until it gets a response, as HTTP clients do. The answer is a string or bytes,
    /// up to [`MAX_ANSWER_BYTES`](Self::MAX_ANSWER_BYTES) long. It is stored in the same transaction as the handler's
    /// changes, and deleted with the record.
    ///
    /// ```
    /// use inbox_core::{Answer, Inbox, MemoryInbox, MessageId};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let inbox = Inbox::new(MemoryInbox::with_state(0), "orders")?;
    /// let id = MessageId::new("request-17")?;
    /// for delivery in 1..=2 {
    ///     let answer = inbox.process_with_answer(id, async |tx| {
    ///         tx.apply(|orders| *orders += 1);
    ///         Ok::<_, inbox_core::Error>(format!("accepted at delivery {delivery}"))
    ///     }).await?;
    ///     match answer {
    ///         Answer::New(bytes) | Answer::Repeated(bytes) => assert_eq!(bytes, b"accepted at delivery 1"),
    ///         Answer::Missing(_) | Answer::InFlight(_) => unreachable!("only this loop processes the message"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the errors of [`process`](Self::process). Also returns the following errors, after which nothing is
    /// stored:
    ///
    /// - [`ErrorKind::InvalidInput`] if the answer is too large.
    /// - [`ErrorKind::Schema`] if the inbox's table has no answer column, because another version of this library or
    ///   another application created the table. The error message contains the SQL that adds the column.
    /// - [`ErrorKind::Unsupported`] if the store does not support answers.
    pub async fn process_with_answer<A, E, F>(&self, delivery: impl Into<Delivery>, handler: F) -> Result<Answer>
    where
        A: Into<Vec<u8>>,
        E: Into<BoxError> + 'static,
        F: AsyncFnOnce(&mut S::Tx) -> Result<A, E> + Clone,
    {
        let delivery = delivery.into();
        let run = async |tx: &mut S::Tx| {
            let answer = handler.clone()(tx).await.map_err(|error| self.handler_error(error))?;
            let answer = answer.into();
            self.write_answer(tx, delivery.id(), &answer).await?;
            Ok::<_, Error>(answer)
        };
        match self.process(delivery, run).await? {
            Outcome::Processed(answer) => Ok(Answer::New(answer)),
            Outcome::Duplicate(processed) => self.answer_for_duplicate(delivery.id(), processed).await,
            Outcome::InFlight(in_flight) => Ok(Answer::InFlight(in_flight)),
        }
    }

    async fn answer_for_duplicate(&self, id: MessageId, processed: Processed) -> Result<Answer> {
        if let Some(answer) = self.find_answer(id).await? {
            return Ok(Answer::Repeated(answer));
        }
        // A record alone does not prove that the message was processed. A pending message (one that is waiting for a
        // retry, for example) also has a record, so check for a pending row.
        if let Some(store) = self.store.pending() {
            let key = self.key(id);
            let deadline = self.attempts().deadline;
            let pending = deadline.await_store(store.find_pending(&key), ErrorKind::Busy).await?;
            if pending.is_some_and(|pending| pending.state != PendingState::Discarded) {
                return Ok(Answer::InFlight(InFlight::new()));
            }
        }
        // Read the answer again. A retry of the message may have committed after our first read, which stores the
        // answer and deletes the pending row. We would then have seen neither.
        let answer = self.find_answer(id).await?;
        Ok(answer.map_or(Answer::Missing(processed), Answer::Repeated))
    }

    /// Stores an answer in the record of a message that was claimed in `tx`.
    ///
    /// Call this from a [`process_batch`](Self::process_batch) or [`process_leased`](Self::process_leased) handler,
    /// since those methods do not store answers themselves. If a route's failure handler stores an answer, its message
    /// still ends as [failed](Resolution::FailureHandled).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`process_with_answer`](Self::process_with_answer). A store may return
    /// [`ErrorKind::Schema`] if it finds no record of the message.
    pub async fn write_answer(&self, tx: &mut S::Tx, id: MessageId, answer: &[u8]) -> Result<()> {
        if answer.len() > Self::MAX_ANSWER_BYTES {
            let message = format!(
                "the answer to message {id} has {} bytes, and at most {} can be stored; store a shorter answer, such \
                 as the id of the result",
                answer.len(),
                Self::MAX_ANSWER_BYTES
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        // A record has one field for its resolution and its answer, so this write must repeat the resolution.
        let both = resolution_of(self.group(), id).map(|resolution| resolution.with_answer(answer));
        let stored = both.as_deref().unwrap_or(answer);
        self.store.write_answer(tx, &self.key(id), stored).await
    }

    /// Returns the answer stored for a message in this group, or `None` if the message has no record or its record has
    /// no answer.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`InboxStore::find_answer`](crate::InboxStore::find_answer), and a
    /// [retryable](Error::is_retryable) error if the store does not respond within the
    /// [timeout](Self::with_time_limit).
    pub async fn find_answer(&self, id: MessageId) -> Result<Option<Vec<u8>>> {
        let key = self.key(id);
        let deadline = self.attempts().deadline;
        let answer = deadline.await_store(self.store.find_answer(&key), ErrorKind::Busy);
        Ok(answer.await?.and_then(Resolution::answer_in))
    }
}
