//! [`Inbox::enqueue`]: messages that come from the application, and not from a broker.

use std::collections::HashMap;

use super::dropped_enqueue::warn_if_dropped;
use super::id_conflicts::{Enqueuing, OnConflict};
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::inbox::registry::wakeups::Wakeup;
use crate::store::types::{Enqueued, NewMessage};
use crate::store::{EnqueueIn, InboxStore};

/// # For applications: work for later
impl<S: InboxStore> Inbox<S> {
    /// Enqueues a message for this inbox's group. If `tx` commits, a consumer of the group processes the message.
    ///
    /// `tx` is a handler's transaction, or one that you began with your database driver. To enqueue for another group,
    /// call this method on [`for_group`](Self::for_group).
    ///
    /// SQLite's driver is synchronous, so enqueue in your own SQLite transactions with `SqliteTable` instead.
    ///
    /// An id is enqueued once, for as long as its record is kept. If the id belongs to a different message, the result
    /// is still [`Enqueued::Duplicate`], with a warning and the metric `inbox.id_conflicts`.
    /// [`enqueue_checked`](Self::enqueue_checked) fails instead.
    ///
    /// Each shard of Redis is a store of its own, and the message goes to that of `tx`. **Ids and ordering keys hold
    /// per shard**: if transactions of two shards enqueue the same id, it is processed twice.
    ///
    /// ```
    /// use inbox_core::{Enqueued, Inbox, MemoryInbox, MessageId, NewMessage, Outcome};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let billing = Inbox::new(MemoryInbox::new(), "billing")?;
    /// let mails = billing.for_group("mails")?;
    /// let outcome = billing.process(MessageId::new("order-17")?, async |tx| {
    ///     mails.enqueue(tx, NewMessage::new("invoice-17", "Your invoice is ready")?).await
    /// }).await?;
    /// assert_eq!(outcome, Outcome::Processed(Enqueued::New));
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method writes nothing outside `tx`. If you drop the future, roll back `tx`, because it is unknown whether
    /// the message is in it. The call then logs a warning, and counts the metric `inbox.cancelled_enqueues`.
    ///
    /// If you commit anyway, the transactions of the included stores fail. So do those of most drivers, but one that
    /// you began with sqlx on MySQL can succeed without the message. It stores no record without its message.
    ///
    /// # Errors
    ///
    /// After any error, roll back `tx`; in a handler, return the error. If you commit anyway, the included stores fail,
    /// or store no record without its message. Besides the errors of [`InboxStore::try_claim`], there are:
    ///
    /// - [`ErrorKind::InFlight`], which is retryable, if someone else is working on a message with this id.
    /// - [`ErrorKind::InvalidInput`] if the message is too large for the store.
    /// - [`ErrorKind::Unsupported`] if the store keeps no [pending messages](crate::Pending).
    pub async fn enqueue<T>(&self, tx: &mut T, message: NewMessage) -> Result<Enqueued>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        self.enqueue_with(tx, message, OnConflict::Warn).await
    }

    /// Like [`enqueue`](Self::enqueue), but fails if the id belongs to a different message: one with another subject,
    /// payload, ordering key or header, or the one whose handler makes this call in a consumer. Delays and the headers
    /// of traces are not compared.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::PayloadMismatch`] in that case, after which `tx` is unchanged and still works. Otherwise,
    /// it has the same errors as [`enqueue`](Self::enqueue), and is as cancel safe.
    pub async fn enqueue_checked<T>(&self, tx: &mut T, message: NewMessage) -> Result<Enqueued>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        self.enqueue_with(tx, message, OnConflict::Fail).await
    }

    /// Like [`enqueue`](Self::enqueue) for many messages, but in few round trips. Returns one answer per message.
    ///
    /// Messages with the same ordering key keep their order. If an id occurs twice, the second is a duplicate.
    ///
    /// ```
    /// use inbox_core::{Enqueued, Inbox, MemoryInbox, NewMessage, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let mails = Inbox::new(MemoryInbox::new(), "mails")?;
    /// let messages = [NewMessage::new("mail-1", "Hello")?, NewMessage::new("mail-1", "Hello")?];
    /// let mut tx = mails.store().begin().await?;
    /// assert_eq!(mails.enqueue_batch(&mut tx, messages).await?, [Enqueued::New, Enqueued::Duplicate]);
    /// mails.store().commit(tx).await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`enqueue`](Self::enqueue), and is as cancel safe. After an error, `tx` may contain
    /// some of the messages, so roll it back.
    pub async fn enqueue_batch<T>(&self, tx: &mut T, messages: impl Into<Vec<NewMessage>>) -> Result<Vec<Enqueued>>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        let results = self.enqueue_batch_with(tx, messages.into(), OnConflict::Warn).await?;
        results.into_iter().collect()
    }

    /// Like [`enqueue_batch`](Self::enqueue_batch), but a message whose id belongs to a different one gets the error of
    /// [`enqueue_checked`](Self::enqueue_checked) as its answer. The other messages are enqueued, and `tx` still works.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`enqueue_batch`](Self::enqueue_batch), and is as cancel safe.
    pub async fn enqueue_batch_checked<T>(
        &self,
        tx: &mut T,
        messages: impl Into<Vec<NewMessage>>,
    ) -> Result<Vec<Result<Enqueued>>>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        self.enqueue_batch_with(tx, messages.into(), OnConflict::Fail).await
    }

    async fn enqueue_with<T>(&self, tx: &mut T, message: NewMessage, on_conflict: OnConflict) -> Result<Enqueued>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        let new = Enqueuing::new(message, self.group.clone(), on_conflict);
        let stored = self.store.enqueue_in(tx, &new.pending, new.delay);
        let enqueued = new.finish(warn_if_dropped(&self.group, new.pending.message.id, stored).await)?;
        tracing::debug!(group = %self.group, message_id = %new.pending.message.id, ?enqueued, "enqueued");
        if enqueued == Enqueued::New && new.delay.is_zero() {
            self.wakeups.send(&self.group, Wakeup::Enqueued);
        }
        Ok(enqueued)
    }

    async fn enqueue_batch_with<T>(
        &self,
        tx: &mut T,
        messages: Vec<NewMessage>,
        on_conflict: OnConflict,
    ) -> Result<Vec<Result<Enqueued>>>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        let enqueuing = |message| Enqueuing::new(message, self.group.clone(), on_conflict);
        let batch: Vec<Enqueuing> = messages.into_iter().map(enqueuing).collect();
        let mut results = vec![Ok(Enqueued::Duplicate); batch.len()];
        let mut has_due_message = false;
        for indexes in split_by_id_occurrence(&batch) {
            let row = |&index: &usize| (&batch[index].pending, batch[index].delay);
            let rows: Vec<_> = indexes.iter().map(row).collect();
            let stored = warn_if_dropped(
                &self.group,
                rows[0].0.message.id,
                self.store.enqueue_batch_in(tx, &rows),
            )
            .await?;
            if stored.len() != rows.len() {
                let text = format!(
                    "the store gave {} answers for {} messages; it has a bug",
                    stored.len(),
                    rows.len()
                );
                return Err(Error::new(ErrorKind::Store, text));
            }
            for (index, result) in indexes.into_iter().zip(stored) {
                has_due_message |= matches!(result, Ok(Enqueued::New)) && batch[index].delay.is_zero();
                results[index] = batch[index].finish(result);
            }
        }
        tracing::debug!(group = %self.group, messages = batch.len(), "enqueued");
        if has_due_message {
            self.wakeups.send(&self.group, Wakeup::Enqueued);
        }
        Ok(results)
    }
}

/// Returns the places of the first message with each id, then those of the second ones, and so on. Only the first can
/// be stored, so the order of keys is kept.
fn split_by_id_occurrence(batch: &[Enqueuing]) -> Vec<Vec<usize>> {
    let mut calls: Vec<Vec<usize>> = Vec::new();
    let mut occurrences = HashMap::with_capacity(batch.len());
    for (index, new) in batch.iter().enumerate() {
        let earlier = occurrences.entry(new.pending.message.id).or_insert(0);
        if *earlier == calls.len() {
            calls.push(Vec::new());
        }
        calls[*earlier].push(index);
        *earlier += 1;
    }
    calls
}
