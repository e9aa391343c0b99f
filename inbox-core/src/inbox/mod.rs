//! [`Inbox`], the type that applications use.

pub(crate) mod answer;
mod cancellation;
mod cancels;
mod check;
mod checkpoints;
mod claim;
mod clock;
pub(crate) mod conflicts;
mod enqueue;
mod erase;
pub mod for_consumers;
mod lease;
pub(crate) mod operators;
pub(crate) mod pause;
mod probe;
pub(crate) mod process;
mod purge;
mod purging;
mod relatives;
mod stride;
mod timers;
mod upkeep;
mod wakeups;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::relatives::Relatives;
use self::wakeups::{Wakeup, Wakeups};
#[cfg(doc)]
use crate::ErrorKind;
use crate::telemetry::counts::Counters;
use crate::{ConsumerGroup, Counts, Error, InboxStore, Key, MessageId, Result, RetryPolicy, meter};

/// Claims and processes the messages of one consumer group, and keeps their records in a store.
///
/// Create one inbox per group, and clone it into your tasks. Clones share the store and the counts.
///
/// | to | call |
/// | --- | --- |
/// | process messages in transactions that the inbox manages | [`process`](Self::process), [`process_batch`](Self::process_batch) |
/// | claim messages in your own transaction | [`try_claim`](Self::try_claim), [`is_duplicate`](Self::is_duplicate) |
///
/// SQLite's driver is synchronous, so claim in your own SQLite transactions with `SqliteTable` instead.
///
/// ```
/// use inbox_core::{Inbox, MemoryInbox, MessageId, Outcome};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing")?;
/// let id = MessageId::new("order-17")?;
/// for _delivery in 0..2 {
///     inbox.process(id, async |tx| {
///         tx.apply(|invoices| invoices.push("invoice for order-17"));
///         Ok::<_, inbox_core::Error>(())
///     }).await?;
/// }
/// assert_eq!(inbox.store().state(Vec::len), 1);
/// # Ok(()) }
/// ```
pub struct Inbox<S> {
    pub(crate) store: Arc<S>,
    group: ConsumerGroup,
    pub(crate) retry: RetryPolicy,
    pub(crate) time_limit: Duration,
    counters: Arc<Counters>,
    wakeups: Arc<Wakeups>,
    pub(crate) relatives: Arc<Relatives>,
}

impl<S: InboxStore> Inbox<S> {
    /// Creates an inbox for a consumer group. Pass a [`ConsumerGroup`] or its name.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the name is not valid for a [`ConsumerGroup`].
    pub fn new<G>(store: S, group: G) -> Result<Self>
    where
        G: TryInto<ConsumerGroup>,
        Error: From<G::Error>,
    {
        let group = group.try_into()?;
        meter::start(&group);
        Ok(Self {
            store: Arc::new(store),
            group,
            retry: RetryPolicy::default(),
            time_limit: Duration::from_secs(60),
            counters: Arc::default(),
            wakeups: Arc::default(),
            relatives: Arc::default(),
        })
    }

    /// Creates an inbox for another group in the same store. The new inbox has its own counts.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the name is not valid for a [`ConsumerGroup`].
    pub fn for_group<G>(&self, group: G) -> Result<Self>
    where
        G: TryInto<ConsumerGroup>,
        Error: From<G::Error>,
    {
        Ok(Self {
            group: group.try_into()?,
            counters: Arc::default(),
            ..self.clone()
        })
    }

    /// Creates an inbox that uses another store, with the same group, options and counts.
    ///
    /// For crates that wrap stores.
    pub fn with_store<T: InboxStore>(&self, store: T) -> Inbox<T> {
        self.with_shared_store(Arc::new(store))
    }

    /// Sets the retry policy.
    #[must_use]
    pub fn with_retry(mut self, retry: RetryPolicy) -> Self {
        self.retry = retry;
        self
    }

    /// Sets the time limit of [`process`](Self::process) and [`process_batch`](Self::process_batch). The default is 60
    /// seconds.
    ///
    /// The limit applies to the whole call: waiting for a connection and for locks, running the handler, committing,
    /// and all retries.
    #[must_use]
    pub fn with_time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Returns the inbox as it is.
    #[doc(hidden)]
    #[must_use]
    #[deprecated = "has no effect; pass `BatchOptions` to `process_batch_with`"]
    pub fn for_consumer(self, _is_ordered: bool) -> Self {
        self
    }

    /// Returns the store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Returns the consumer group.
    pub const fn group(&self) -> &ConsumerGroup {
        &self.group
    }

    /// Returns the key of a message of this group in the store.
    pub fn key(&self, id: MessageId) -> Key {
        Key::new(self.group.clone(), id)
    }

    /// Makes the group's consumers look for due messages now, if their inboxes share an origin with this one through
    /// `clone` or [`for_group`](Self::for_group). Call it after you have committed an enqueued message with your database
    /// driver. Without the call, the message is found a little later.
    pub fn wake_consumers(&self) {
        self.wakeups.send(&self.group, Wakeup::Committed);
    }

    /// Returns how many claims this inbox and its clones have made so far.
    pub fn counts(&self) -> Counts {
        self.counters.read()
    }
}

impl<S> Inbox<S> {
    fn with_shared_store<T>(&self, store: Arc<T>) -> Inbox<T> {
        Inbox {
            store,
            group: self.group.clone(),
            retry: self.retry,
            time_limit: self.time_limit,
            counters: Arc::clone(&self.counters),
            wakeups: Arc::clone(&self.wakeups),
            relatives: Arc::clone(&self.relatives),
        }
    }
}

impl<S> Clone for Inbox<S> {
    fn clone(&self) -> Self {
        self.with_shared_store(Arc::clone(&self.store))
    }
}

impl<S> fmt::Debug for Inbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("store", &std::any::type_name::<S>())
            .field("group", &self.group)
            .field("retry", &self.retry)
            .field("time_limit", &self.time_limit)
            .finish_non_exhaustive()
    }
}
