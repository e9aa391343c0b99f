//! [`Line`]: the connection to a server in memory, which can fail as real ones do.

use std::time::{Duration, SystemTime};

use inbox_consumer::{Broker, Committed, DeliveryOrder, Fetched, IdSource, MemoryBroker, Publisher};
use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::{
    Acquired, CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind,
    InboxStore, Key, Lease, MemoryInbox, Message, Pending, PendingChange, PendingCounts, PendingMessage, PendingState,
    Result, Revision, Take, Taken, Transactions, Update, async_trait,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::store::{Effects, Tx};

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Outage {
    /// Requests fail at once.
    Refused,
    /// Requests are answered after the outage.
    Frozen,
    /// Requests wait for a connection, with pauses that double, as in the pool of sqlx.
    Restarted,
}

#[derive(Clone)]
pub(crate) struct Line<T> {
    pub(crate) server: T,
    outage: watch::Sender<Option<Outage>>,
}

impl<T> Line<T> {
    pub(crate) fn to(server: T) -> Self {
        let outage = watch::Sender::new(None);
        Self { server, outage }
    }

    pub(crate) fn set(&self, outage: Option<Outage>) {
        self.outage.send_replace(outage);
    }

    async fn reach(&self) -> Result<&T> {
        let mut pause = Duration::from_millis(10);
        loop {
            let outage = *self.outage.borrow();
            match outage {
                None => return Ok(&self.server),
                Some(Outage::Refused) => return Err(unavailable()),
                Some(Outage::Frozen) => drop(self.outage.subscribe().changed().await),
                Some(Outage::Restarted) => sleep(pause).await,
            }
            pause = (2 * pause).min(Duration::from_secs(6));
        }
    }

    /// The consumer limits the time of a store's requests, but a broker's client does that itself.
    async fn reach_in_time(&self) -> Result<&T> {
        let reached = timeout(Duration::from_secs(15), self.reach()).await;
        reached.unwrap_or_else(|_| Err(unavailable()))
    }
}

fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "test: no connection")
}

/// Implements a trait by passing its requests to the server.
macro_rules! forward {
    (
        $trait:ident for $server:ty, by $reach:ident { $($other:tt)* }
        $(fn $name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*
    ) => {
        #[async_trait]
        impl $trait for Line<$server> {
            $($other)*
            $(async fn $name(&self, $($argument: $type),*) -> Result<$answer> {
                $trait::$name(self.$reach().await?, $($argument),*).await
            })*
        }
    };
}

forward! {
    InboxStore for MemoryInbox<Effects>, by reach {
        type Tx = Tx;

        fn checkpoints(&self) -> Option<&dyn Checkpoints> {
            Some(self)
        }
    }
    fn try_claim(tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Claim;
}

forward! {
    Transactions for MemoryInbox<Effects>, by reach {
        fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
            MemoryInbox::with_state(Effects::default()).unfinished_enqueues(tx)
        }

        fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
            Some(self)
        }
    }
    fn begin() -> Tx;
    fn commit(tx: Tx) -> ();
    fn rollback(tx: Tx) -> ();
}

forward! {
    Checkpoints for MemoryInbox<Effects>, by reach {}
    fn read_checkpoints(group: &ConsumerGroup, prefix: &str) -> CheckpointRows;
    fn swap_checkpoint(group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> bool;
    fn has_processed_messages(group: &ConsumerGroup) -> bool;
    fn redate_record(key: &Key, expected: SystemTime, new: SystemTime) -> Option<SystemTime>;
}

forward! {
    Pending for MemoryInbox<Effects>, by reach {}
    fn park_batch(tx: &mut Tx, messages: &[(&PendingMessage, Duration)]) -> Vec<bool>;
    fn take_batch(group: &ConsumerGroup, take: &Take) -> Taken;
    fn settle_batch(tx: &mut Tx, group: &ConsumerGroup, leases: &[Lease]) -> Vec<Option<PendingState>>;
    fn update_batch(group: &ConsumerGroup, updates: &[Update]) -> Vec<bool>;
    fn lanes(group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Vec<String>;
    fn acquire(key: &Key, lease: Duration) -> Acquired;
    fn renew_batch(group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Vec<bool>;
    fn blocked_keys(tx: &mut Tx, group: &ConsumerGroup, keys: &[String]) -> Vec<String>;
    fn replace(tx: &mut Tx, key: &Key, new: Option<(&PendingMessage, Due)>) -> Option<PendingMessage>;
    fn change_batch(group: &ConsumerGroup, change: PendingChange, messages: &[Revision]) -> Vec<bool>;
    fn find_pending(key: &Key) -> Option<PendingMessage>;
    fn list_pending(
        group: &ConsumerGroup, state: Option<PendingState>, after: Option<&PendingMessage>, limit: u32
    ) -> Vec<PendingMessage>;
    fn count_pending(group: &ConsumerGroup) -> PendingCounts;
}

forward! {
    Broker for MemoryBroker, by reach_in_time {
        type Receipt = usize;

        fn ack_deadline(&self) -> Option<Duration> {
            None
        }

        fn id_source(&self) -> Option<IdSource> {
            None
        }

        fn keep_order(&self) -> DeliveryOrder {
            DeliveryOrder::KeptForOneClient { subscription: "orders".into() }
        }
    }
    fn fetch(limit: usize) -> Vec<Fetched<usize>>;
    fn ack(delivery: Committed<usize>) -> ();
    fn nack(delivery: &usize, delay: Duration) -> ();
    fn extend(delivery: &usize) -> ();
    fn ping() -> ();
}

#[async_trait]
impl Publisher for Line<MemoryBroker> {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        // Nothing is stored, because the consumers read this broker.
        vec![self.reach_in_time().await.map(drop); messages.len()]
    }
}
