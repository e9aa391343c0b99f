//! A consumer's settings, and the limits derived from them.

mod checkpointing;
mod comparison;
mod durations;
pub(crate) mod own_key;
pub(crate) mod policy;
pub(crate) mod rate;
pub(crate) mod retries;
mod selector;
pub(crate) mod tombstones;
mod type_headers;
pub(crate) mod unrouted;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::Message;
use inbox_core::for_consumers::ordered::IdOrder;
use inbox_core::for_consumers::queue::{Lane, Owner};

pub use self::checkpointing::Checkpointing;
pub(crate) use self::comparison::Comparison;
pub(crate) use self::durations::YEAR;
pub(crate) use self::selector::Selector;
pub(crate) use self::type_headers::TypeHeaders;
use crate::broker::KeyScope;
use crate::engine::options::own_key::OwnKey;
use crate::engine::options::policy::{LimitedRoute, Policy};
use crate::engine::options::rate::Rate;
use crate::engine::options::retries::Retries;
use crate::engine::options::tombstones::TombstoneKeys;
use crate::engine::options::unrouted::Unrouted;

/// The per-route settings that override or add to the consumer's options.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// Finds the policy for a message. `None` if no route has settings of its own.
    pub(crate) selector: Option<Selector<Option<Arc<Policy>>>>,
    /// The stored names of all routes.
    pub(crate) route_names: Vec<String>,
    pub(crate) limited_routes: Vec<LimitedRoute>,
    /// The routes' rate limits. Each string is the name under which the store tracks that limit.
    pub(crate) rate_limits: Vec<(String, Rate)>,
    /// The most jobs that each route with a concurrency limit runs at once.
    pub(crate) concurrency_limits: Vec<usize>,
    pub(crate) max_timeout: Option<Duration>,
}

impl Policies {
    /// Returns the limited route whose backlog is in the lanes of `owner`.
    pub(crate) fn route_of(&self, owner: &Owner) -> Option<usize> {
        let routes = self.limited_routes.iter().enumerate();
        let positions = routes.filter_map(|(index, route)| Some((owner.position_of(&route.owner)?, index)));
        positions.min().map(|(_, index)| index)
    }

    /// Returns a limited route, and the others that have its rate limit.
    pub(crate) fn sharing_a_limit(&self, route: usize) -> impl Iterator<Item = usize> {
        let rate_limit = |route: usize| self.limited_routes[route].rate_limit;
        (0..self.limited_routes.len()).filter(move |other| {
            *other == route || rate_limit(route).is_some() && rate_limit(route) == rate_limit(*other)
        })
    }
}

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) sources: Sources,
    pub(crate) adopted: Adopted,
    /// Set by `Consumer::share_group`.
    pub(crate) shares_group: bool,
    pub(crate) group: GroupKind,
    pub(crate) batch: usize,
    pub(crate) handler_input: HandlerInput,
    pub(crate) concurrency: usize,
    pub(crate) tenant_concurrency: Option<usize>,
    /// Selects the tenant that goes first. Random if `None`.
    pub(crate) seed: Option<u64>,
    pub(crate) prefetch: Option<usize>,
    pub(crate) prefetch_bytes: usize,
    /// The retry policy for failed messages.
    pub(crate) retry: Retries,
    /// The upper bound on the delay before a retry, including delays requested by a handler.
    pub(crate) max_retry_delay: Duration,
    pub(crate) wait_mode: WaitMode,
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
    /// Set unless the application has replaced the broker's key as the consumer's `ordering_key`.
    pub(crate) key_scope: Option<KeyScope>,
    /// Set by `Consumer::in_order_of`.
    pub(crate) own_key: Option<Arc<OwnKey>>,
    /// Set if any route reads its ordering key from the payload.
    pub(crate) tombstone_keys: Option<Arc<TombstoneKeys>>,
    /// Set if the handler is `Routes`.
    pub(crate) unrouted: Option<Unrouted>,
    /// Returns whether a message has a handler to run in its transaction. `None` if every message has one.
    ///
    /// A message has no handler if it is ignored, or if its route has only a hook that runs before the transaction.
    pub(crate) has_handler: Option<Selector<bool>>,
    pub(crate) shard: Option<Selector<usize>>,
    pub(crate) shard_version: Option<u32>,
    pub(crate) rate: Option<Rate>,
    pub(crate) policies: Policies,
    pub(crate) time: TimeSource,
    pub(crate) startup: Startup,
    pub(crate) until: Until,
}

/// When the consumer stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    Shutdown,
    /// Also stop when nothing is due any more.
    Drained,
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

/// The broker sources whose stored messages the consumer runs, in addition to its own.
#[derive(Debug)]
pub(crate) enum Adopted {
    Sources(Vec<String>),
    All,
}

impl Adopted {
    pub(crate) fn includes(&self, source: &str) -> bool {
        match self {
            Self::Sources(sources) => sources.iter().any(|adopted| adopted == source),
            Self::All => true,
        }
    }
}

/// What one call of the handler gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandlerInput {
    Message,
    Batch,
}

/// What runs before the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepMode {
    None,
    Plain,
    /// A hook that runs only for messages leased from the store. A broker message is therefore stored first.
    Leased,
}

/// Whether the consumer waits for other processes, for example for a conflicting transaction to release its lock, or
/// for another consumer to pick up a message of an unknown type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitMode {
    Normal,
    /// Never wait for another process. For the test kit, where no other process exists.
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

/// What a consumer does before it runs its first message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Startup {
    Full,
    /// Send no checks, and start no extensions or gauges. For the test kit, which restarts its consumer each time it
    /// moves its clock, and then delivers no broker messages.
    Resumed,
}

/// Whether the group's messages are processed by handlers, or published to a broker by an outbox relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupKind {
    Handlers,
    /// An outbox. The value is its `ordered_ids_from` setting, which determines the id format of new messages.
    Outbox(IdOrder),
}

impl Default for Options {
    fn default() -> Self {
        Self {
            sources: Sources::BrokerAndStore,
            adopted: Adopted::Sources(Vec::new()),
            shares_group: false,
            group: GroupKind::Handlers,
            batch: 1,
            handler_input: HandlerInput::Message,
            concurrency: 1,
            tenant_concurrency: None,
            seed: None,
            prefetch: None,
            prefetch_bytes: 64 << 20,
            retry: Retries::default(),
            max_retry_delay: YEAR,
            wait_mode: WaitMode::Normal,
            blocks_keys: true,
            handler_timeout: Duration::from_secs(60),
            shutdown_timeout: Duration::from_secs(30),
            poll_interval: Duration::from_millis(500),
            lease: Duration::from_secs(30),
            step: StepMode::None,
            comparison: Comparison::within(None),
            checkpointing: Checkpointing::On,
            retention: None,
            ordering_key: None,
            key_scope: None,
            own_key: None,
            tombstone_keys: None,
            unrouted: None,
            has_handler: None,
            shard: None,
            shard_version: None,
            rate: None,
            policies: Policies::default(),
            time: TimeSource::Store,
            startup: Startup::Full,
            until: Until::Shutdown,
        }
    }
}

impl Options {
    /// Returns the default options for a broker that orders its messages by key within `scope`.
    pub(crate) fn ordered_within(scope: Option<KeyScope>) -> Self {
        Self {
            ordering_key: scope.map(|scope| Selector(Arc::new(move |message| scope.ordering_key(message)))),
            key_scope: scope,
            ..Self::default()
        }
    }

    /// Replaces the default ordering key with the application's choice.
    pub(crate) fn order_by(&mut self, key: Option<Selector<Option<String>>>) {
        (self.ordering_key, self.key_scope, self.own_key) = (key, None, None);
    }

    /// Like [`order_by`](Self::order_by), for a function that may read the payload.
    pub(crate) fn order_by_own(&mut self, read: Selector<String>) {
        let own_key = Arc::new(OwnKey::new(read));
        let key = Arc::clone(&own_key);
        self.order_by(Some(Selector(Arc::new(move |message| Some(key.read(message))))));
        self.own_key = Some(own_key);
    }

    /// Returns whether the consumer receives messages from a broker, and compares their payloads.
    pub(crate) fn compares_payloads(&self) -> bool {
        self.comparison != Comparison::Off && self.sources != Sources::Store
    }

    pub(crate) fn policy_for(&self, message: &Message) -> Option<Arc<Policy>> {
        self.policies.selector.as_ref()?.0(message)
    }

    /// Returns what runs before the transaction of a message with this policy.
    pub(crate) fn step_for(&self, policy: Option<&Policy>) -> StepMode {
        // A route with a step has a policy. Without policies, the step is `Consumer::prepare`, for all messages.
        let has_step = policy.map_or(self.policies.selector.is_none(), |policy| policy.has_step);
        if has_step { self.step } else { StepMode::None }
    }

    /// Returns whether the routes run neither a handler nor a step for a message, so that its order does not matter.
    pub(crate) fn ignores(&self, message: &Message) -> bool {
        let lacks_handler = (self.has_handler.as_ref()).is_some_and(|has_handler| !has_handler.0(message));
        lacks_handler && self.step_for(self.policy_for(message).as_deref()) == StepMode::None
    }

    /// Returns whether a route's concurrency limit, if it has one, leaves workers that other routes could use. A
    /// consumer-wide rate limit would stop those routes too.
    pub(crate) fn leaves_workers_free(&self, concurrency_limit: Option<usize>) -> bool {
        let limit = concurrency_limit.map(|index| self.policies.concurrency_limits[index]);
        self.rate.is_none() && limit.is_some_and(|limit| limit < self.concurrency)
    }

    /// Returns the longest timeout of any step or handler.
    pub(crate) fn max_timeout(&self) -> Duration {
        self.handler_timeout.max(self.policies.max_timeout.unwrap_or_default())
    }

    pub(crate) const fn is_relay(&self) -> bool {
        matches!(self.group, GroupKind::Outbox(_))
    }

    pub(crate) const fn is_leased(&self) -> bool {
        matches!(self.step, StepMode::Leased)
    }

    /// Returns the [signature](Lane::signature) of a consumer with these options, whose broker has this `source`.
    pub(crate) fn signature(&self, source: Option<&str>) -> String {
        let kind = match self.sources {
            Sources::BrokerAndStore => "broker",
            Sources::Store => "store",
        };
        let adopted = match &self.adopted {
            Adopted::Sources(sources) => sources.join("\n"),
            Adopted::All => "*".into(),
        };
        let routes = self.policies.route_names.iter().map(String::as_str);
        Lane::signature([kind, source.unwrap_or_default(), &adopted].into_iter().chain(routes))
    }

    /// Returns whether a route's step (its hook before the transaction) must never start twice for one message. An
    /// application asks for that by running steps under a lease and allowing only one attempt.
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

    /// Returns how many messages we may fetch beyond the prefetch limit while a batch commits, so that the fetch
    /// overlaps with the commit. Zero if the application set `prefetch` itself, because we never exceed an explicit
    /// limit.
    pub(crate) const fn commit_overlap(&self) -> usize {
        if self.prefetch.is_some() { 0 } else { self.batch }
    }

    /// Returns how many messages we may fetch beyond the prefetch limit to find work for idle workers.
    ///
    /// Messages with the same ordering key run one at a time, so every prefetched message may be stuck behind a running
    /// one. Zero if the application set `prefetch` itself, because we never exceed an explicit limit.
    pub(crate) const fn look_ahead(&self) -> usize {
        const PER_WORKER: usize = 64;
        match (&self.ordering_key, self.prefetch) {
            (Some(_), None) if self.concurrency > 1 => self.concurrency.saturating_mul(PER_WORKER),
            _ => 0,
        }
    }

    /// Makes each route's step (its hook before the transaction) run under a lease of this duration.
    pub(crate) fn lease_steps(&mut self, lease: Duration) {
        (self.step, self.lease) = (StepMode::Leased, lease.min(YEAR));
    }

    /// Returns the batch size for messages from the store.
    ///
    /// The size is 1 if any route has a step, a hook that runs before the transaction. One slow step would otherwise
    /// delay the whole batch.
    pub(crate) fn store_batch(&self) -> usize {
        if self.step == StepMode::None { self.batch } else { 1 }
    }

    /// Returns whether a step or a relay's publisher can have effects before a transaction has checked the lease.
    pub(crate) fn acts_before_transaction(&self) -> bool {
        self.step != StepMode::None || self.is_relay()
    }

    /// Returns whether one transaction can run several handler calls.
    pub(crate) fn handlers_share_transactions(&self) -> bool {
        let batch = match self.sources {
            Sources::BrokerAndStore => self.batch,
            Sources::Store => self.store_batch(),
        };
        batch > 1 && self.group == GroupKind::Handlers && self.handler_input == HandlerInput::Message
    }

    /// Returns how many messages one request normally dequeues from the store. A request can be larger if many workers
    /// are idle, or if batches finish quickly.
    pub(crate) fn take_size(&self) -> usize {
        if self.is_relay() {
            // Unlike a consumer, a relay runs its messages as usual after a crash, so large dequeues do no harm. A batch
            // for every worker at once is cheaper than several requests that must skip each other's rows.
            self.store_slots()
        } else {
            self.batch.max(self.concurrency)
        }
    }

    /// Returns how many jobs from the store can run at once.
    pub(crate) fn store_slots(&self) -> usize {
        self.store_batch().saturating_mul(self.concurrency)
    }

    /// Returns how many messages from the store may wait for a worker.
    ///
    /// Zero if any route has a step, a hook that runs before the transaction. Steps can be slow, so a message could
    /// wait here for a long time while another consumer is free to run it. Also zero in the test kit, which starts a
    /// consumer for each run of a schedule, so that a prefetch would only add empty dequeues.
    pub(crate) fn store_prefetch(&self) -> usize {
        if self.step == StepMode::None && self.time == TimeSource::Store {
            self.take_size()
        } else {
            0
        }
    }
}
