//! The settings of a consumer, and the limits that follow from them.

mod checkpointing;
mod comparison;
mod durations;
pub(crate) mod policy;
pub(crate) mod rate;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::ordered::IdOrder;
use inbox_core::{Message, RetryPolicy};

pub use self::checkpointing::Checkpointing;
pub(crate) use self::comparison::Comparison;
pub(crate) use self::durations::YEAR;
use crate::engine::options::policy::{ConcurrencyLimit, Policy};
use crate::engine::options::rate::Rate;

/// What routes have of their own.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// `None` if all routes are like their consumer.
    pub(crate) selector: Option<Selector<Option<Arc<Policy>>>>,
    /// Each with the words for what it limits.
    pub(crate) rate_limits: Vec<(String, Rate)>,
    pub(crate) concurrency_limits: Vec<ConcurrencyLimit>,
    pub(crate) max_timeout: Option<Duration>,
    /// Whether a route has only one attempt.
    pub(crate) has_single_attempt_route: bool,
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) sources: Sources,
    pub(crate) group: GroupKind,
    pub(crate) batch: usize,
    pub(crate) concurrency: usize,
    pub(crate) prefetch: Option<usize>,
    pub(crate) prefetch_bytes: usize,
    /// The retry policy for failed messages.
    pub(crate) retry: RetryPolicy,
    /// Shortens the pauses after failed attempts, also those that a handler names.
    pub(crate) max_retry_delay: Duration,
    pub(crate) wait_mode: WaitMode,
    /// Whether a message that was interrupted may have crashed the process, so that it uses up its attempts.
    pub(crate) counts_crashes: bool,
    /// Whether a dead letter holds back the later messages with its ordering key.
    pub(crate) blocks_keys: bool,
    pub(crate) handler_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    /// How often an idle consumer asks the store for due messages.
    pub(crate) poll_interval: Duration,
    /// The duration of the leases on messages from the store.
    pub(crate) lease: Duration,
    pub(crate) step: StepMode,
    pub(crate) comparison: Comparison,
    pub(crate) checkpointing: Checkpointing,
    /// How long this consumer's purge keeps records.
    pub(crate) retention: Option<Duration>,
    pub(crate) ordering_key: Option<Selector<Option<String>>>,
    /// If the handler consists of routes, this describes a message that matches none.
    pub(crate) unknown_type: Option<Selector<Option<String>>>,
    /// Whether such a message counts as processed, if it is from the broker.
    pub(crate) ignores_unknown: bool,
    /// Set if routes ignore some messages, or have only a step for them.
    pub(crate) has_handler: Option<Selector<bool>>,
    pub(crate) shard: Option<Selector<usize>>,
    pub(crate) shard_version: Option<u32>,
    pub(crate) rate: Option<Rate>,
    pub(crate) policies: Policies,
    pub(crate) time: TimeSource,
}

/// What decides when timers fire and limited messages run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeSource {
    Store,
    /// The caller fires the timers, as the test kit does, and nothing is limited.
    Manual,
}

/// Where messages come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sources {
    BrokerAndStore,
    Store,
}

/// What runs before the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepMode {
    None,
    Plain,
    /// A step that runs only under a lease.
    Leased,
}

/// Whether a message waits for other transactions and consumers before it fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitMode {
    Normal,
    /// In a test, there is nobody to wait for.
    Immediate,
}

impl WaitMode {
    pub(crate) const fn apply(self, timeout: Duration) -> Duration {
        match self {
            Self::Normal => timeout,
            Self::Immediate => Duration::ZERO,
        }
    }
}

/// What the messages of the group are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Handlers,
    /// With the order of its follow-ups.
    Outbox(IdOrder),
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
            group: GroupKind::Handlers,
            batch: 1,
            concurrency: 1,
            prefetch: None,
            prefetch_bytes: 64 << 20,
            retry: RetryPolicy::default().with_pauses(Duration::from_millis(500), Duration::from_secs(60)),
            max_retry_delay: YEAR,
            wait_mode: WaitMode::Normal,
            counts_crashes: true,
            blocks_keys: false,
            handler_timeout: Duration::from_secs(60),
            shutdown_timeout: Duration::from_secs(30),
            poll_interval: Duration::from_millis(500),
            lease: Duration::from_secs(30),
            step: StepMode::None,
            comparison: Comparison::Warn,
            checkpointing: Checkpointing::On,
            retention: None,
            ordering_key: None,
            unknown_type: None,
            ignores_unknown: false,
            has_handler: None,
            shard: None,
            shard_version: None,
            rate: None,
            policies: Policies::default(),
            time: TimeSource::Store,
        }
    }
}

impl Options {
    /// Returns whether each batch from the broker first asks for records outside its transaction.
    pub(crate) fn looks_up_before_claim(&self) -> bool {
        self.comparison == Comparison::DeadLetter && self.sources != Sources::Store
    }

    pub(crate) fn policy_for(&self, message: &Message) -> Option<Arc<Policy>> {
        self.policies.selector.as_ref()?.0(message)
    }

    /// Returns the longest time limit of any step or handler.
    pub(crate) fn max_timeout(&self) -> Duration {
        self.handler_timeout.max(self.policies.max_timeout.unwrap_or_default())
    }

    pub(crate) const fn is_leased(&self) -> bool {
        matches!(self.step, StepMode::Leased)
    }

    /// Returns whether a crash can make a dead letter of a message that was taken for the first time.
    pub(crate) const fn has_single_attempt_leases(&self) -> bool {
        self.is_leased() && (self.retry.attempts() == 1 || self.policies.has_single_attempt_route)
    }

    /// Returns whether the step of a message with this policy must not begin twice.
    pub(crate) fn is_step_at_most_once(&self, policy: Option<&Policy>) -> bool {
        let retry = policy.map_or(self.retry, |policy| policy.overrides.retry(self.retry));
        self.is_leased() && retry.attempts() == 1
    }

    /// Returns how many messages from the broker may wait for a worker.
    pub(crate) fn prefetch(&self) -> usize {
        self.prefetch.unwrap_or(self.batch)
    }

    /// Returns the most bytes in a batch of several messages. Drivers copy what a transaction writes several times.
    pub(crate) fn batch_bytes(&self) -> usize {
        const BATCHES_PER_PREFETCH: usize = 8;
        const MIN_BYTE_LIMIT: usize = 8 << 20;
        MIN_BYTE_LIMIT.max(self.prefetch_bytes / BATCHES_PER_PREFETCH)
    }

    /// Returns how many messages may be replaced while they are still being committed. An explicit prefetch is exact.
    pub(crate) const fn commit_overlap(&self) -> usize {
        if self.prefetch.is_some() { 0 } else { self.batch }
    }

    /// Returns how many more messages may wait if workers are idle because all keys are busy. An explicit prefetch is exact.
    pub(crate) const fn look_ahead(&self) -> usize {
        const PER_WORKER: usize = 64;
        match (&self.ordering_key, self.prefetch) {
            (Some(_), None) if self.concurrency > 1 => self.concurrency.saturating_mul(PER_WORKER),
            _ => 0,
        }
    }

    /// Lets the step before each transaction run under a lease.
    pub(crate) fn lease_steps(&mut self, lease: Duration) {
        (self.step, self.lease) = (StepMode::Leased, lease.min(YEAR));
    }

    /// Returns the batch size for messages from the store. A step can be slow, and must not delay other retries.
    pub(crate) fn store_batch(&self) -> usize {
        if self.step == StepMode::None { self.batch } else { 1 }
    }

    /// Returns the most messages in one request to the store, unless the workers are idle or turn out to be fast.
    pub(crate) fn take_size(&self) -> usize {
        if self.counts_crashes {
            self.batch.max(self.concurrency)
        } else {
            // A crash costs these messages nothing, and one request is cheaper than several that pass over each other.
            self.batch.saturating_mul(self.concurrency)
        }
    }

    /// Returns how many messages from the store may wait for a worker. Another consumer could start a slow step sooner.
    pub(crate) fn store_prefetch(&self) -> usize {
        if self.step == StepMode::None {
            self.take_size()
        } else {
            0
        }
    }
}
