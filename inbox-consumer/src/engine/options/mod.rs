//! A consumer's settings, and the limits derived from them.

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

/// The per-route settings that override or add to the consumer's options.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// Finds the policy for a message. `None` if no route has settings of its own.
    pub(crate) selector: Option<Selector<Option<Arc<Policy>>>>,
    /// The routes' rate limits, each with its scope: the stored text that identifies what is limited.
    pub(crate) rate_limits: Vec<(String, Rate)>,
    pub(crate) concurrency_limits: Vec<ConcurrencyLimit>,
    pub(crate) max_timeout: Option<Duration>,
    /// Whether any route allows only one attempt.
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
    /// The upper bound on the delay before a retry, including delays requested by a handler.
    pub(crate) max_retry_delay: Duration,
    pub(crate) wait_mode: WaitMode,
    /// Whether an interrupted attempt is treated as a possible crash and counts against the message's attempts. `false`
    /// for relays, which run no handler.
    pub(crate) counts_crashes: bool,
    /// Whether a dead letter blocks later messages with its ordering key.
    pub(crate) blocks_keys: bool,
    pub(crate) handler_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    /// How often an idle consumer polls the store for due messages.
    pub(crate) poll_interval: Duration,
    /// The lease duration for messages dequeued from the store.
    pub(crate) lease: Duration,
    pub(crate) step: StepMode,
    pub(crate) comparison: Comparison,
    pub(crate) checkpointing: Checkpointing,
    /// How long this consumer's purge keeps records.
    pub(crate) retention: Option<Duration>,
    pub(crate) ordering_key: Option<Selector<Option<String>>>,
    /// Set if the handler is `Routes`. Returns a description of a message that matches no route, and otherwise `None`.
    pub(crate) unknown_type: Option<Selector<Option<String>>>,
    /// Whether a broker message that matches no route counts as processed (`Routes::ignore_unknown`).
    pub(crate) ignores_unknown: bool,
    /// Returns whether a handler runs in a message's transaction. Set only if some messages have no handler, because
    /// they are ignored or their route has only a step.
    pub(crate) has_handler: Option<Selector<bool>>,
    pub(crate) shard: Option<Selector<usize>>,
    pub(crate) shard_version: Option<u32>,
    pub(crate) rate: Option<Rate>,
    pub(crate) policies: Policies,
    pub(crate) time: TimeSource,
}

/// The clock that drives timers and rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeSource {
    Store,
    /// The test kit fires timers itself, and rate limits are disabled.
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

/// Whether a message waits for competing transactions and consumers before its attempt fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitMode {
    Normal,
    /// Sets those timeouts to zero. For the test kit, which has no competitors to wait for.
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

/// Whether the group's messages are processed by handlers or published by a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Handlers,
    /// An outbox, with the id ordering that it uses for follow-up messages.
    Outbox(IdOrder),
}

/// An application-supplied function that derives a value, such as an ordering key, from a message.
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
    /// Returns whether each broker batch needs a record lookup outside its transaction, before the claim.
    pub(crate) fn looks_up_before_claim(&self) -> bool {
        self.comparison == Comparison::DeadLetter && self.sources != Sources::Store
    }

    pub(crate) fn policy_for(&self, message: &Message) -> Option<Arc<Policy>> {
        self.policies.selector.as_ref()?.0(message)
    }

    /// Returns the longest timeout of any step or handler.
    pub(crate) fn max_timeout(&self) -> Duration {
        self.handler_timeout.max(self.policies.max_timeout.unwrap_or_default())
    }

    pub(crate) const fn is_leased(&self) -> bool {
        matches!(self.step, StepMode::Leased)
    }

    /// Returns whether some messages run under a lease with only one attempt. A crash can dead-letter such a message as
    /// soon as it has been dequeued.
    pub(crate) const fn has_single_attempt_leases(&self) -> bool {
        self.is_leased() && (self.retry.attempts() == 1 || self.policies.has_single_attempt_route)
    }

    /// Returns whether a step under this route policy must start at most once, which is the case if it is leased and
    /// has only one attempt.
    pub(crate) fn is_step_at_most_once(&self, policy: Option<&Policy>) -> bool {
        let retry = policy.map_or(self.retry, |policy| policy.overrides.retry(self.retry));
        self.is_leased() && retry.attempts() == 1
    }

    /// Returns how many messages from the broker may wait for a worker.
    pub(crate) fn prefetch(&self) -> usize {
        self.prefetch.unwrap_or(self.batch)
    }

    /// Returns the byte limit for a batch of several messages. It bounds memory use, because drivers make several
    /// copies of the data that a transaction writes.
    pub(crate) fn batch_bytes(&self) -> usize {
        const BATCHES_PER_PREFETCH: usize = 8;
        const MIN_BYTE_LIMIT: usize = 8 << 20;
        MIN_BYTE_LIMIT.max(self.prefetch_bytes / BATCHES_PER_PREFETCH)
    }

    /// Returns how many extra messages may be fetched to replace those whose commit is still in progress. Zero if the
    /// application set a prefetch, which is a strict limit.
    pub(crate) const fn commit_overlap(&self) -> usize {
        if self.prefetch.is_some() { 0 } else { self.batch }
    }

    /// Returns how many extra messages may be prefetched while workers are idle because all ordering keys are busy.
    /// Zero if the application set a prefetch, which is a strict limit.
    pub(crate) const fn look_ahead(&self) -> usize {
        const PER_WORKER: usize = 64;
        match (&self.ordering_key, self.prefetch) {
            (Some(_), None) if self.concurrency > 1 => self.concurrency.saturating_mul(PER_WORKER),
            _ => 0,
        }
    }

    /// Makes steps run under a lease of this duration.
    pub(crate) fn lease_steps(&mut self, lease: Duration) {
        (self.step, self.lease) = (StepMode::Leased, lease.min(YEAR));
    }

    /// Returns the batch size for messages from the store. It is 1 if there is a step, so that a slow step does not
    /// delay other retries in its batch.
    pub(crate) fn store_batch(&self) -> usize {
        if self.step == StepMode::None { self.batch } else { 1 }
    }

    /// Returns the base number of messages to dequeue per request. The store source asks for more if workers are idle
    /// or fast.
    pub(crate) fn take_size(&self) -> usize {
        if self.counts_crashes {
            self.batch.max(self.concurrency)
        } else {
            // In a relay, a crash costs leased messages no attempt, so dequeue for all workers at once. One request is
            // cheaper than several that must skip each other's rows.
            self.batch.saturating_mul(self.concurrency)
        }
    }

    /// Returns how many dequeued messages may wait for a worker. Zero if there is a step: steps can be slow, and
    /// another consumer could start the message sooner.
    pub(crate) fn store_prefetch(&self) -> usize {
        if self.step == StepMode::None {
            self.take_size()
        } else {
            0
        }
    }
}
