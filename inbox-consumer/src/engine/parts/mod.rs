//! [`Parts`]: the state that the sources and workers of a running consumer share.

pub(crate) mod commits;
pub(crate) mod drain;
pub(crate) mod gap_check;
mod leases;
mod lock_timeouts;
mod lookup_batcher;
pub(crate) mod rate_limiter;
pub(crate) mod reused_ids;
pub(crate) mod throttle;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::for_consumers::queue::Lane;
use inbox_core::store::internal::{AnyUpkeep, OfferSlot, fitting};
use inbox_core::{Error, ErrorKind, Inbox, InboxStore, PendingMessage, Result, Scanned, Transactions, Update};
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use self::drain::Drain;
use self::gap_check::GapCheckStatus;
use self::lock_timeouts::LockTimeouts;
use self::lookup_batcher::LookupBatcher;
use self::rate_limiter::RateLimiter;
use self::reused_ids::ReusedIds;
use self::throttle::Throttle;
use crate::broker::erased::AnyBroker;
use crate::engine::acks::Acknowledger;
use crate::engine::counts::LiveCounts;
use crate::engine::job::{Job, Origin};
use crate::engine::options::{Checkpointing, Options, Until};
use crate::engine::outage::{BrokerHealth, StoreHealth};
use crate::engine::parts::commits::Commits;
use crate::engine::parts::leases::Leases;
use crate::engine::planner::missing_destinations::MissingDestinations;
use crate::engine::status::LiveStatus;
use crate::engine::store::AnyInbox;

pub(crate) struct Parts {
    pub(crate) options: Options,
    pub(crate) broker: Arc<AnyBroker>,
    pub(crate) acks: Arc<Acknowledger>,
    /// Never empty.
    pub(crate) shards: Vec<Shard>,
    pub(crate) commits: Commits,
    /// Cleared at startup if any shard's store cannot isolate handlers that share a transaction.
    pub(crate) may_batch: AtomicBool,
    /// Signaled when any shard's store notifies us that a new message is available to dequeue.
    pub(crate) notifications: Notify,
    /// Receives any shard's offer of a message that this process enqueued.
    pub(crate) offers: Arc<OfferSlot>,
    pub(crate) broker_health: Arc<BrokerHealth>,
    /// Always empty, except in a relay.
    pub(crate) missing_destinations: parking_lot::Mutex<MissingDestinations>,
    /// `None` if no rate limit applies.
    pub(crate) rates: Option<Arc<dyn RateLimiter>>,
    /// The [signature](Lane::signature) that we add to the lanes of messages that we cannot run.
    pub(crate) signature: String,
    /// Validates each dequeued message. An error means that the message is not meant for this consumer, and stops the
    /// consumer.
    pub(crate) check_taken: fn(&PendingMessage) -> Result<()>,
    /// Set if the consumer stops when nothing is due any more.
    pub(crate) drain: Option<Arc<Drain>>,
    pub(crate) counts: LiveCounts,
    pub(crate) status: LiveStatus,
    /// Cancelled when the shutdown begins.
    pub(crate) shutdown: CancellationToken,
}

pub(crate) struct Shard {
    pub(crate) inbox: AnyInbox,
    /// The store's maintenance API, which purges old deduplication records. `None` unless the consumer has a retention
    /// period, so that stores without this API can still be used.
    pub(crate) upkeep: Option<Inbox<AnyUpkeep>>,
    pub(crate) leases: Arc<Leases>,
    /// Signaled when a dequeue shows that the store has no message with an expired lease to hand out. If such a message
    /// exists anyway, its row may be locked, and `waits::expired_leases` checks for that.
    pub(crate) no_expired_lease: Notify,
    pub(crate) health: Arc<StoreHealth>,
    pub(crate) pause: Arc<Pause>,
    pub(crate) gap_check: Arc<GapCheckStatus>,
    pub(crate) reused_ids: Arc<ReusedIds>,
    pub(crate) lookup_batcher: LookupBatcher,
    /// The last pending message whose keys were compared on behalf of a tombstone.
    pub(crate) last_compared: Mutex<Option<Scanned>>,
    pub(crate) throttle: Throttle,
    pub(crate) lock_timeouts: LockTimeouts,
    start: Latch,
}

/// Whether an operator has paused the group in a shard.
#[derive(Default)]
pub(crate) struct Pause(AtomicBool);

impl Pause {
    pub(crate) fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub(crate) fn set(&self, is_on: bool) -> bool {
        self.0.swap(is_on, Ordering::Relaxed)
    }
}

/// The store handles from which a [`Shard`] is built. The fields are documented there.
pub(crate) struct ShardStore {
    pub(crate) inbox: AnyInbox,
    pub(crate) upkeep: Option<Inbox<AnyUpkeep>>,
}

impl Shard {
    /// Makes the shard available.
    pub(crate) fn set_started(&self) {
        self.health.mark_started();
        self.start.open();
    }

    /// Waits until the store has passed the startup checks.
    pub(crate) fn started(&self) -> impl Future<Output = ()> + use<> {
        self.start.opened()
    }
}

/// A one-time event that tasks can wait for. We avoid `watch` because it wakes tasks in random order, which would make
/// simulations irreproducible.
#[derive(Default)]
struct Latch(CancellationToken);

impl Latch {
    fn open(&self) {
        self.0.cancel();
    }

    fn opened(&self) -> impl Future<Output = ()> + use<> {
        self.0.clone().cancelled_owned()
    }
}

impl Parts {
    pub(crate) fn new(
        broker: Arc<AnyBroker>,
        stores: Vec<ShardStore>,
        mut options: Options,
        counts: LiveCounts,
        status: LiveStatus,
    ) -> Result<Self> {
        let Some(group) = stores.first().map(|store| store.inbox.group().clone()) else {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the consumer has no inbox; pass at least one to `sharded`",
            ));
        };
        for ShardStore { inbox, .. } in &stores {
            options.batch = fitting(inbox.store(), options.batch);
            options.blocks_keys &= inbox.store().pending().is_some();
        }
        let inboxes: Vec<&AnyInbox> = stores.iter().map(|store| &store.inbox).collect();
        let commits = Commits::new(&inboxes, &options);
        let signature = options.signature(broker.source().as_deref());
        let shutdown = CancellationToken::new();
        let has_log = options.checkpointing != Checkpointing::Off && broker.log().is_some();
        let shard = |ShardStore { inbox, upkeep }| Shard {
            leases: Arc::new(Leases::new(inbox.clone(), options.lease)),
            no_expired_lease: Notify::new(),
            health: Arc::new(StoreHealth::new(group.clone(), shutdown.clone())),
            pause: Arc::default(),
            gap_check: Arc::new(GapCheckStatus::new(has_log && inbox.store().checkpoints().is_some())),
            reused_ids: Arc::new(ReusedIds::new(&options, inbox.store().pending().is_some())),
            lookup_batcher: LookupBatcher::default(),
            last_compared: Mutex::default(),
            throttle: Throttle::new(&options),
            lock_timeouts: LockTimeouts::default(),
            start: Latch::default(),
            inbox,
            upkeep,
        };
        Ok(Self {
            rates: None,
            signature,
            check_taken: |_| Ok(()),
            drain: (options.until == Until::Drained).then(Arc::default),
            acks: Arc::new(Acknowledger::new(Arc::clone(&broker), counts.clone())),
            shards: stores.into_iter().map(shard).collect(),
            commits,
            may_batch: AtomicBool::new(true),
            notifications: Notify::new(),
            offers: Arc::default(),
            broker_health: Arc::new(BrokerHealth::new(group)),
            missing_destinations: parking_lot::Mutex::default(),
            options,
            broker,
            counts,
            status,
            shutdown,
        })
    }

    pub(crate) fn inboxes(&self) -> Vec<AnyInbox> {
        self.shards.iter().map(|shard| shard.inbox.clone()).collect()
    }

    pub(crate) fn are_shards_available(&self) -> bool {
        self.shards.iter().all(|shard| shard.health.is_available())
    }

    /// Returns whether a lane holds messages that this consumer cannot run.
    pub(crate) fn has_skipped(&self, lane: &str) -> bool {
        Lane::parse(lane).is_some_and(|lane| lane.is_skipped_by(&self.signature))
    }

    pub(crate) fn waiting_lane(&self, job: &Job) -> Lane {
        job.waiting_lane(&self.options, &self.signature)
    }

    /// Returns the update that sends an unstarted job to the lane of its route's limits, and of its tenant.
    pub(crate) fn move_to_own_lane(&self, job: &Job) -> Update {
        let release = self.shards[job.shard].leases.release_of(job.message().lease());
        release.lane(job.due_lane(&self.options, &self.signature).to_string())
    }

    /// Notes which broker source a delivery came from, before the delivery is stored.
    pub(crate) fn note_source(&self, job: &mut Job) {
        if job.origin != Origin::Store {
            let source = self.broker.source_of(job.message());
            job.edit_notes(|notes| notes.source = source);
        }
    }

    pub(crate) fn supports_pending(&self) -> bool {
        self.shards.iter().all(|shard| shard.inbox.store().pending().is_some())
    }
}
