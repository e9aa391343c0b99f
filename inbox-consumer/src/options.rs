//! The settings of a consumer, and the limits that follow from them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Message, RetryPolicy};

use crate::checkpoints::Checkpointing;

/// Used instead of longer durations, because `Duration::MAX` cannot be added to the current time.
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) sources: Sources,
    pub(crate) batch: usize,
    pub(crate) concurrency: usize,
    pub(crate) prefetch: Option<usize>,
    pub(crate) prefetch_bytes: usize,
    /// The retry policy for failed messages.
    pub(crate) retry: RetryPolicy,
    pub(crate) handler_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    /// How often an idle consumer asks the store for due messages.
    pub(crate) poll_interval: Duration,
    /// The duration of the leases on messages from the store.
    pub(crate) lease: Duration,
    pub(crate) step: Step,
    pub(crate) compares_payloads: bool,
    pub(crate) checkpointing: Checkpointing,
    /// How long this consumer's purge keeps records.
    pub(crate) retention: Option<Duration>,
    pub(crate) ordering_key: Option<Selector<Option<String>>>,
    pub(crate) shard: Option<Selector<usize>>,
}

/// Where messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sources {
    BrokerAndStore,
    Store,
}

/// What runs before the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    None,
    Plain,
    /// A step that runs only under a lease.
    Leased,
    /// A relay publishes the whole batch.
    Publish,
}

impl Step {
    /// Returns whether no code of the application runs.
    const fn is_quick(self) -> bool {
        matches!(self, Self::None | Self::Publish)
    }
}

/// A function of the application that derives a value from a message.
#[derive(Clone)]
pub(crate) struct Selector<T>(pub(crate) Arc<dyn Fn(&Message) -> T + Send + Sync>);

impl<T> fmt::Debug for Selector<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sources: Sources::BrokerAndStore,
            batch: 1,
            concurrency: 1,
            prefetch: None,
            prefetch_bytes: 64 << 20,
            retry: RetryPolicy::default().with_pauses(Duration::from_millis(500), Duration::from_secs(60)),
            handler_timeout: Duration::from_secs(60),
            shutdown_timeout: Duration::from_secs(30),
            poll_interval: Duration::from_millis(500),
            lease: Duration::from_secs(30),
            step: Step::None,
            compares_payloads: false,
            checkpointing: Checkpointing::On,
            retention: None,
            ordering_key: None,
            shard: None,
        }
    }
}

impl Options {
    pub(crate) const fn is_leased(&self) -> bool {
        matches!(self.step, Step::Leased)
    }

    /// Returns how many messages from the broker may wait for a worker.
    pub(crate) fn prefetch(&self) -> usize {
        self.prefetch.unwrap_or(self.batch)
    }

    /// Returns how many messages may be replaced while they are still being committed. An explicit prefetch is exact.
    pub(crate) const fn early_fetch(&self) -> usize {
        if self.prefetch.is_some() { 0 } else { self.batch }
    }

    /// Returns the batch size for messages from the store. A step can be slow, and must not delay other retries.
    pub(crate) fn store_batch(&self) -> usize {
        if self.step.is_quick() { self.batch } else { 1 }
    }

    /// Returns the most messages in one request to the store.
    pub(crate) fn take_size(&self) -> usize {
        self.batch.max(self.concurrency)
    }

    /// Returns how many of these requests may be open. Taking is most of a relay's work. Other consumers must see each
    /// answer first, because it may be a message that has to run alone.
    pub(crate) fn parallel_takes(&self) -> usize {
        if self.step == Step::Publish {
            self.concurrency
        } else {
            1
        }
    }

    /// Returns how many messages from the store may wait for a worker. Another consumer could start a slow step sooner.
    pub(crate) fn store_prefetch(&self) -> usize {
        if self.step.is_quick() {
            self.take_size().saturating_mul(self.parallel_takes())
        } else {
            0
        }
    }
}
