//! [`Parts`]: what the sources and the workers of a running consumer share.

use std::sync::Arc;

use inbox_core::{Error, ErrorKind, Inbox, Result, Transactions};
use tokio_util::sync::CancellationToken;

use crate::acks::Acknowledger;
use crate::broker::Broker;
use crate::commits::Commits;
use crate::counts::LiveCounts;
use crate::due_times::DueTimes;
use crate::head_start::HeadStart;
use crate::leases::Leases;
use crate::options::Options;
use crate::outage::{BrokerHealth, StoreHealth};

pub(crate) struct Parts<B: Broker, S: Transactions> {
    pub(crate) options: Options,
    pub(crate) broker: Arc<B>,
    pub(crate) acks: Arc<Acknowledger<B>>,
    /// At least one.
    pub(crate) shards: Vec<Shard<S>>,
    pub(crate) head_start: HeadStart<S::Tx>,
    pub(crate) commits: Commits,
    pub(crate) due: DueTimes,
    pub(crate) broker_health: Arc<BrokerHealth>,
    pub(crate) counts: LiveCounts,
    /// Cancelled when the shutdown begins.
    pub(crate) shutdown: CancellationToken,
}

pub(crate) struct Shard<S> {
    pub(crate) inbox: Inbox<S>,
    pub(crate) leases: Arc<Leases<S>>,
    pub(crate) health: Arc<StoreHealth>,
}

impl<B: Broker, S: Transactions> Parts<B, S> {
    pub(crate) fn new(broker: B, inboxes: Vec<Inbox<S>>, options: Options, counts: LiveCounts) -> Result<Self> {
        let Some(group) = inboxes.first().map(|inbox| inbox.group().clone()) else {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the consumer has no inbox; pass at least one to `sharded`",
            ));
        };
        let broker = Arc::new(broker);
        let shutdown = CancellationToken::new();
        let shard = |inbox: Inbox<S>| Shard {
            leases: Arc::new(Leases::new(inbox.clone(), options.lease)),
            health: Arc::new(StoreHealth::new(group.clone(), shutdown.clone())),
            inbox,
        };
        Ok(Self {
            acks: Arc::new(Acknowledger::new(Arc::clone(&broker), counts.clone())),
            shards: inboxes.into_iter().map(shard).collect(),
            head_start: HeadStart::new(),
            commits: Commits::default(),
            due: DueTimes::default(),
            broker_health: Arc::new(BrokerHealth::new(group)),
            options,
            broker,
            counts,
            shutdown,
        })
    }

    pub(crate) fn keeps_pending(&self) -> bool {
        self.shards.iter().all(|shard| shard.inbox.store().pending().is_some())
    }
}
