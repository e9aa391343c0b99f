//! [`Parts`]: what the sources and the workers of a running consumer share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_core::store::internal::{AnyUpkeep, fitting};
use inbox_core::{Error, ErrorKind, Inbox, Result, Transactions};
use tokio_util::sync::CancellationToken;

use crate::acks::Acknowledger;
use crate::broker::erased::AnyBroker;
use crate::commits::Commits;
use crate::counts::LiveCounts;
use crate::home::Home;
use crate::leases::Leases;
use crate::limits::Limits;
use crate::options::Options;
use crate::outage::{BrokerHealth, StoreHealth};
use crate::pause::Pause;
use crate::source::store::Ceiling;
use crate::status::LiveStatus;
use crate::store::AnyInbox;
use crate::worker::Throttle;

pub(crate) struct Parts {
    pub(crate) options: Options,
    pub(crate) broker: Arc<AnyBroker>,
    pub(crate) acks: Arc<Acknowledger>,
    /// At least one.
    pub(crate) shards: Vec<Shard>,
    pub(crate) commits: Commits,
    pub(crate) broker_health: Arc<BrokerHealth>,
    /// `None` if nothing is limited.
    pub(crate) limits: Option<Arc<Limits>>,
    pub(crate) home: Arc<Home>,
    pub(crate) counts: LiveCounts,
    pub(crate) status: LiveStatus,
    /// Cancelled when the shutdown begins.
    pub(crate) shutdown: CancellationToken,
}

pub(crate) struct Shard {
    pub(crate) inbox: AnyInbox,
    /// Only a consumer with a retention has this, because no other requires it of its store.
    pub(crate) upkeep: Option<Inbox<AnyUpkeep>>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) ceiling: Ceiling,
    pub(crate) health: Arc<StoreHealth>,
    pub(crate) pause: Arc<Pause>,
    pub(crate) throttle: Throttle,
    /// Not a `watch`, which wakes its receivers in a random order that no simulation could repeat.
    start: Arc<(OnceLock<Start>, CancellationToken)>,
}

/// See the same fields of [`Shard`].
pub(crate) struct ShardStore {
    pub(crate) inbox: AnyInbox,
    pub(crate) upkeep: Option<Inbox<AnyUpkeep>>,
}

/// What a shard was like before the consumer used it.
#[derive(Clone, Copy)]
pub(crate) struct Start {
    /// For how long the group has not worked, if the consumer purges and the store knows it.
    pub(crate) idle: Option<Duration>,
}

impl Shard {
    /// Makes the shard available.
    pub(crate) fn set_started(&self, start: Start) {
        self.health.started();
        self.start.0.get_or_init(|| start);
        self.start.1.cancel();
    }

    /// Waits until the store has passed the checks at the start.
    pub(crate) fn started(&self) -> impl Future<Output = Start> + use<> {
        let start = Arc::clone(&self.start);
        async move {
            start.1.cancelled().await;
            start.0.get().copied().unwrap_or(Start { idle: None })
        }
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
        let inboxes: Vec<AnyInbox> = stores.iter().map(|store| store.inbox.clone()).collect();
        let Some(group) = inboxes.first().map(|inbox| inbox.group().clone()) else {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the consumer has no inbox; pass at least one to `sharded`",
            ));
        };
        for inbox in &inboxes {
            options.batch = fitting(inbox.store(), options.batch);
        }
        let shutdown = CancellationToken::new();
        let shard = |ShardStore { inbox, upkeep }| Shard {
            leases: Arc::new(Leases::new(inbox.clone(), options.lease)),
            ceiling: Ceiling::new(&options),
            health: Arc::new(StoreHealth::new(group.clone(), shutdown.clone())),
            pause: Arc::default(),
            throttle: Throttle::new(&options),
            start: Arc::default(),
            inbox,
            upkeep,
        };
        let home = Arc::new(Home::new(inboxes));
        Ok(Self {
            limits: Limits::new(&home, &options)?.map(Arc::new),
            home,
            acks: Arc::new(Acknowledger::new(Arc::clone(&broker), counts.clone())),
            shards: stores.into_iter().map(shard).collect(),
            commits: Commits::new(),
            broker_health: Arc::new(BrokerHealth::new(group)),
            options,
            broker,
            counts,
            status,
            shutdown,
        })
    }

    pub(crate) fn keeps_pending(&self) -> bool {
        self.shards.iter().all(|shard| shard.inbox.store().pending().is_some())
    }
}
