//! Sets and cancels timers, requests runs, and cancels enqueued messages.

use super::change::{Rest, TimerChange};
use super::{Cancellation, Timer};
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::inbox::registry::wakeups::Wakeup;
use crate::message::{Key, MessageId};
use crate::pending::canceled_ids::remember_canceled;
use crate::pending::dropped_enqueue::warn_if_dropped;
use crate::running_handler::record_cancel;
use crate::store::types::{Due, PendingMessage, Resolution};
use crate::store::{EnqueueIn, InboxStore};

/// # For applications: timers
impl<S: InboxStore> Inbox<S> {
    /// Sets a timer in this inbox's group, or reschedules it if a timer with this name exists. If `tx` commits, one of
    /// the group's consumers processes the timer's message once it is due.
    ///
    /// `tx` is a handler's transaction, or one that you began with your database driver. To set a timer in a
    /// transaction of your own on SQLite, use the SQLite store's `SqliteTable` instead of this method.
    ///
    /// Any previous timer with this name is [cancelled](Self::cancel_timer). If two transactions set the same name
    /// concurrently, either the later commit wins or one of them fails with a retryable error.
    ///
    /// ```
    /// use std::time::Duration;
    /// use inbox_core::{Cancellation, Inbox, MemoryInbox, Timer, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let billing = Inbox::new(MemoryInbox::new(), "billing")?;
    /// let reminder = Timer::new("remind-17", "17")?.id("first-reminder-17").subject("invoices.remind");
    /// let mut tx = billing.store().begin().await?;
    /// billing.set_timer(&mut tx, reminder.after(Duration::from_secs(3600))).await?;
    /// billing.store().commit(tx).await?;
    ///
    /// let mut tx = billing.store().begin().await?;
    /// assert_eq!(billing.cancel_timer(&mut tx, "remind-17").await?, Cancellation::Cancelled);
    /// billing.store().commit(tx).await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the timer needs an [id](Timer::id) or exceeds [the
    /// limits](crate::NewMessage), and the errors of [`Pending::replace`](crate::Pending::replace). After an error,
    /// roll back `tx`. This method is as cancel safe as [`enqueue`](Self::enqueue).
    pub async fn set_timer<T: Send>(&self, tx: &mut T, timer: Timer) -> Result<()>
    where
        S: EnqueueIn<T>,
    {
        let change = TimerChange::set(&self.group, timer)?;
        self.change_timer(tx, &change).await?;
        self.wakeups.send(change.slot.group(), Wakeup::Committed);
        Ok(())
    }

    /// Requests another run of a named job, such as `reindex-17`. If `tx` commits, a run of the job starts after the
    /// commit and sees the changes made in `tx`.
    ///
    /// A run is a message that one of the group's consumers handles. Several requests can share one run:
    ///
    /// - If a run is still waiting for its first attempt, that run serves this request too.
    /// - If a run is in progress or has failed, one more run follows it.
    /// - A [delay](Timer::after) gives more requests time to join the run. If another request makes the job run sooner,
    ///   that run serves the delayed requests too.
    /// - Unlike with [`set_timer`](Self::set_timer), a later request does not postpone the run.
    ///
    /// A run receives the payload and headers of only one of its requests. Use them only to identify what to work on,
    /// and read the latest state from your database.
    ///
    /// A run gets the highest [priority](Timer::priority) among its requests, until it is due and enqueued. After that,
    /// it keeps its priority, even if it serves a more urgent request while it waits for a worker.
    ///
    /// Runs use the job's name as their ordering key, so they never commit concurrently. Requests never block each
    /// other, and cannot be cancelled. Job names and timer names are separate namespaces.
    ///
    /// A run serves only requests with its subject, and none whose [due time](Timer::at) is still to come. The other
    /// requests get later runs. An operator can list those, but can run or cancel only a job's next run.
    ///
    /// ```
    /// use inbox_core::{Inbox, MemoryInbox, Timer, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let shop = Inbox::new(MemoryInbox::new(), "shop")?;
    /// let mut tx = shop.store().begin().await?;
    /// // Change product 17 here.
    /// shop.request_run(&mut tx, Timer::new("reindex-17", "17")?.subject("products.reindex")).await?;
    /// shop.store().commit(tx).await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `job` has an [id](Timer::id), an [ordering key](Timer::ordering_key) or a
    /// [fairness key](Timer::fairness_key). Other errors and cancel safety are the same as for
    /// [`set_timer`](Self::set_timer).
    pub async fn request_run<T: Send>(&self, tx: &mut T, job: Timer) -> Result<()>
    where
        S: EnqueueIn<T>,
    {
        let change = TimerChange::request(&self.group, job)?;
        self.change_timer(tx, &change).await?;
        self.wakeups.send(change.slot.group(), Wakeup::Committed);
        Ok(())
    }

    /// Cancels a [timer](Self::set_timer) and deletes it completely, if `tx` commits.
    ///
    /// This also works after the timer has fired, as long as its message has not been processed: the message may be
    /// waiting for a worker or a retry, or be a dead letter. If a handler's transaction for the message is open, either
    /// this call waits for that transaction, or one of the two transactions fails with a retryable error.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `name` is not a valid timer name. Other errors and cancel safety are the
    /// same as for [`set_timer`](Self::set_timer).
    pub async fn cancel_timer<T: Send>(&self, tx: &mut T, name: &str) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        self.change_timer(tx, &TimerChange::cancel(&self.group, name)?).await
    }

    /// Cancels a message that was [enqueued](Self::enqueue), with or without a delay, in the same way as
    /// [`cancel_timer`](Self::cancel_timer). The message's record is kept, so its id cannot be enqueued again, and
    /// [`status`](Self::status) reports it as [canceled](Resolution::Canceled). To reschedule a job, enqueue it under a
    /// new id, or use a [timer](Self::set_timer).
    ///
    /// If the message's handler has begun, this call cannot stop it. On PostgreSQL and SQLite, the call waits for the
    /// handler's transaction, and returns [`Cancellation::NotFound`] if that commits.
    ///
    /// A step that is already running does not stop at once. Its consumer drops the step when it next renews the lease
    /// after `tx` has committed, which takes up to a third of the lease's duration. The step may finish first, but the
    /// message's handler never commits.
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`set_timer`](Self::set_timer).
    pub async fn cancel<T: Send>(&self, tx: &mut T, id: MessageId) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        let key = self.key(id);
        let deleted = self.replace(tx, &key, None).await?;
        if deleted.is_some() {
            let outcome = Resolution::Canceled.to_bytes();
            self.store.write_outcome_in(tx, &key, &outcome).await?;
            remember_canceled(key.clone());
        }
        record_cancel(key);
        Ok(Cancellation::of(deleted.as_ref()))
    }

    async fn change_timer<T: Send>(&self, tx: &mut T, change: &TimerChange) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        let previous = self.replace(tx, &change.slot, change.replacement()).await?;
        match change.next(previous.as_ref())? {
            Rest::Nothing(cancellation) => Ok(cancellation),
            Rest::Delete(key) => self.cancel(tx, key.id()).await,
        }
    }

    async fn replace<T: Send>(
        &self,
        tx: &mut T,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>>
    where
        S: EnqueueIn<T>,
    {
        warn_if_dropped(&self.group, key.id(), self.store.replace_in(tx, key, new)).await
    }
}
