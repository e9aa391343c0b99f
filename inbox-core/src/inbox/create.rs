//! Constructors, options and accessors of [`Inbox`].

use std::sync::Arc;
use std::time::Duration;

use super::registry::wakeups::Wakeup;
use super::{Inbox, RetryPolicy};
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::{Error, Result};
use crate::message::{ConsumerGroup, Key, MessageId};
use crate::store::InboxStore;
use crate::telemetry::{Counts, meter};

/// # For applications: creating an inbox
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
            registry: Arc::default(),
        })
    }

    /// Creates an inbox for another consumer group in the same store. The new inbox has its own [claim
    /// counts](Self::counts).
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

    /// Creates an inbox that uses another store, but keeps this inbox's group, options and [claim
    /// counts](Self::counts).
    ///
    /// Intended for crates that wrap stores.
    pub fn with_store<T: InboxStore>(&self, store: T) -> Inbox<T> {
        self.with_shared_store(Arc::new(store))
    }

    /// Sets the retry policy.
    #[must_use]
    pub fn with_retry(mut self, retry: RetryPolicy) -> Self {
        self.retry = retry;
        self
    }

    /// Sets the timeout for [`process`](Self::process) and [`process_batch`](Self::process_batch). The default is 60
    /// seconds.
    ///
    /// The timeout covers the whole call: waiting for a connection and for locks, running the handler, committing, and
    /// all retries.
    #[must_use]
    pub fn with_time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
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

    /// Returns the store key for a message id in this inbox's group.
    pub fn key(&self, id: MessageId) -> Key {
        Key::new(self.group.clone(), id)
    }

    /// Notifies this group's consumers in this process to poll for due messages immediately.
    ///
    /// Call this after you enqueue a message and commit the transaction through your database driver. Without the call,
    /// consumers find the message slightly later. Only consumers whose inbox is related to this inbox through `clone`
    /// or [`for_group`](Self::for_group) are notified.
    pub fn wake_consumers(&self) {
        self.wakeups.send(&self.group, Wakeup::Committed);
    }

    /// Returns how many claims this inbox and its clones have made so far.
    pub fn counts(&self) -> Counts {
        self.counters.read()
    }
}
