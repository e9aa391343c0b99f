//! [`Inbox::enqueue`]: messages that come from the application, and not from a broker.

use super::conflicts::{Enqueuing, OnConflict};
use super::wakeups::Wakeup;
#[cfg(doc)]
use crate::ErrorKind;
use crate::{EnqueueIn, Enqueued, Inbox, InboxStore, NewMessage, Result};

impl<S: InboxStore> Inbox<S> {
    /// Enqueues a message for this inbox's group. If `tx` commits, a consumer of the group processes the message.
    ///
    /// `tx` is a handler's transaction, or one that you began with your database driver. To enqueue for another group,
    /// call this method on [`for_group`](Self::for_group).
    ///
    /// SQLite's driver is synchronous, so enqueue in your own SQLite transactions with `SqliteTable` instead.
    ///
    /// An id is enqueued once, for as long as its record is kept. If the id belongs to a different message, the result is
    /// still [`Enqueued::Duplicate`], with a warning and the metric `inbox.id_conflicts`.
    /// [`enqueue_checked`](Self::enqueue_checked) fails instead.
    ///
    /// Each shard of Redis is a store of its own, and the message goes to that of `tx`. **Ids and ordering keys hold per
    /// shard**: if transactions of two shards enqueue the same id, it is processed twice.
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
    /// This method writes nothing outside `tx`. If you drop the future, roll back `tx`.
    ///
    /// # Errors
    ///
    /// After any error, roll back `tx`; in a handler, return the error. Besides the errors of
    /// [`InboxStore::try_claim`], there are:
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
    /// payload, ordering key or header, or the one whose handler makes this call in a consumer. Delays and the headers of
    /// traces are not compared.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::PayloadMismatch`] in that case, after which `tx` is unchanged and still works. Otherwise, it has
    /// the same errors as [`enqueue`](Self::enqueue), and is as cancel safe.
    pub async fn enqueue_checked<T>(&self, tx: &mut T, message: NewMessage) -> Result<Enqueued>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        self.enqueue_with(tx, message, OnConflict::Fail).await
    }

    async fn enqueue_with<T>(&self, tx: &mut T, message: NewMessage, on_conflict: OnConflict) -> Result<Enqueued>
    where
        T: Send,
        S: EnqueueIn<T>,
    {
        let new = Enqueuing::new(message, self.group.clone(), on_conflict);
        let enqueued = new.finish(self.store.enqueue_in(tx, &new.pending, new.delay).await)?;
        tracing::debug!(group = %self.group, message_id = %new.pending.message.id, ?enqueued, "enqueued");
        if enqueued == Enqueued::New && new.delay.is_zero() {
            self.wakeups.send(&self.group, Wakeup::Enqueued);
        }
        Ok(enqueued)
    }
}
