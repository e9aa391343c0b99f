//! Sets and cancels timers, requests runs, and cancels enqueued messages.

use super::change::{Rest, TimerChange};
use super::handler_cancels::Cancels;
use super::{Cancellation, Timer};
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::inbox::registry::wakeups::Wakeup;
use crate::message::{Key, MessageId};
use crate::pending::dropped_enqueue::warn_if_dropped;
use crate::store::types::{Due, PendingMessage};
use crate::store::{EnqueueIn, InboxStore};

/// # For applications: timers
impl<S: InboxStore> Inbox<S> {
    /// Sets a timer of this inbox's group, or moves it if its name is set already. If `tx` commits, a consumer of the
    /// group processes the timer's message once it is due.
    ///
    /// `tx` is a handler's transaction, or one that you began with your database driver. On SQLite, set timers in your
    /// own transactions with `SqliteTable`. The earlier setting is [cancelled](Self::cancel_timer). Of two transactions
    /// that set one name at the same time, the later commit wins, or one of them fails with a retryable error.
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
    /// Returns [`ErrorKind::InvalidInput`] if the timer needs an [id](Timer::id), and the errors of
    /// [`Pending::replace`](crate::Pending::replace). After an error, roll back `tx`. This method is as cancel safe as
    /// [`enqueue`](Self::enqueue).
    pub async fn set_timer<T: Send>(&self, tx: &mut T, timer: Timer) -> Result<()>
    where
        S: EnqueueIn<T>,
    {
        let change = TimerChange::set(&self.group, timer)?;
        self.change_timer(tx, &change).await?;
        self.wakeups.send(change.slot.group(), Wakeup::Committed);
        Ok(())
    }

    /// Asks for one more run of a job, such as `reindex-17`. If `tx` commits, a run of that name starts afterwards, and
    /// sees the commit.
    ///
    /// A run that waits for its first attempt serves this request too. After one that is running or has failed, one
    /// more follows. Runs have the name as their ordering key, so they never commit side by side. A run gets the
    /// payload and headers of only one of its requests, so let these say what to work on, and read the latest state
    /// from your database.
    ///
    /// A [delay](Timer::after) gathers more requests into one run, and an earlier run serves them too. Unlike with
    /// [`set_timer`](Self::set_timer), a later request does not put that run off. Requests take no lock that another
    /// one waits for, and cannot be cancelled. The names of jobs are separate from those of timers.
    ///
    /// **Give each subject, and each [time](Timer::at), a name of its own.** A name has one next run, which is that of
    /// its earliest request. A consumer drops requests for another subject or a later time, and logs a warning for
    /// each.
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
    /// Returns [`ErrorKind::InvalidInput`] if `job` has an [id](Timer::id) or an [ordering key](Timer::ordering_key).
    /// Otherwise, it has the same errors as [`set_timer`](Self::set_timer), and is as cancel safe.
    pub async fn request_run<T: Send>(&self, tx: &mut T, job: Timer) -> Result<()>
    where
        S: EnqueueIn<T>,
    {
        let change = TimerChange::request(&self.group, job)?;
        self.change_timer(tx, &change).await?;
        self.wakeups.send(change.slot.group(), Wakeup::Committed);
        Ok(())
    }

    /// Cancels a [timer](Self::set_timer) if `tx` commits. Nothing of it is left.
    ///
    /// This also works after the timer has fired, until its message is processed: while that waits for a worker or a
    /// retry, or is a dead letter. If its handler's transaction is open, this waits for it, or one of the two fails
    /// with a retryable error.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if no timer can have this name. Otherwise, it has the same errors as
    /// [`set_timer`](Self::set_timer), and is as cancel safe.
    pub async fn cancel_timer<T: Send>(&self, tx: &mut T, name: &str) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        self.change_timer(tx, &TimerChange::cancel(&self.group, name)?).await
    }

    /// Like [`cancel_timer`](Self::cancel_timer), for a message that was [enqueued](Self::enqueue), with or without a
    /// delay. Its record stays, so its id cannot be enqueued again.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`set_timer`](Self::set_timer), and is as cancel safe.
    pub async fn cancel<T: Send>(&self, tx: &mut T, id: MessageId) -> Result<Cancellation>
    where
        S: EnqueueIn<T>,
    {
        let key = self.key(id);
        let deleted = self.replace(tx, &key, None).await?;
        Cancels::record(key);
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
