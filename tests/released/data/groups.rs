//! What `write_checkpoints.rs` and `check_checkpoints.rs` share. This file also compiles with the commit 6abc485.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use inbox_consumer::{Consumer, ConsumerCounts};
use inbox_core::for_consumers::{Canary, CheckpointTable};
use inbox_core::{BoxError, Inbox, Message, Transactions, Upkeep};

use super::log::{Client, id_at, position_of};

/// The number of messages that most groups have passed.
pub(crate) const END: u64 = 12;

/// The same for the group `large`, whose ranges need several rows.
pub(crate) const LARGE_END: u64 = 2_101;

/// The position of the message that an operator has made the groups `forgotten` and `sharded` forget.
pub(crate) const FORGOTTEN: u64 = 7;

/// A consumer group in one database, or in several shards.
pub(crate) struct Group<S> {
    pub(crate) inboxes: Vec<Inbox<S>>,
    pub(crate) shard_version: Option<u32>,
}

impl<S: Transactions + Upkeep + Clone> Group<S> {
    pub(crate) fn new(name: &str, stores: &[S], shard_version: Option<u32>) -> Self {
        let inboxes = stores.iter().map(|store| Inbox::new(store.clone(), name).unwrap());
        Self {
            inboxes: inboxes.collect(),
            shard_version,
        }
    }

    /// Runs a consumer until `stop` ends. Returns its counts, and the positions for which the handler has run.
    pub(crate) async fn consume(
        &self,
        client: Client,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> (ConsumerCounts, Vec<u64>) {
        let mut consumer = Consumer::new(client, self.inboxes[0].clone()).until(stop);
        if let shards @ 2.. = self.inboxes.len() {
            let shard = move |message: &Message| usize::try_from(position_of(message)).unwrap() % shards;
            consumer = consumer.sharded(self.inboxes.clone(), shard);
        }
        if let Some(version) = self.shard_version {
            consumer = consumer.shard_version(version);
        }
        let positions = Mutex::new(BTreeSet::new());
        let handler = async |_: &mut S::Tx, message: &Message| {
            positions.lock().unwrap().insert(position_of(message));
            Ok::<_, BoxError>(())
        };
        let counts = Box::pin(consumer.run(handler)).await.unwrap();
        (counts, positions.into_inner().unwrap().into_iter().collect())
    }

    /// Returns a future that ends when the client has no messages left, and each shard's checkpoint covers `position` and
    /// needs no survey.
    pub(crate) fn caught_up(&self, client: &Client, position: u64) -> impl Future<Output = ()> + use<S> {
        let (inboxes, client) = (self.inboxes.clone(), client.clone());
        async move {
            for inbox in inboxes {
                loop {
                    let all = inbox.checkpoints().await.unwrap();
                    if client.is_drained() && all.iter().any(|one| one.covers(position) && one.unsurveyed.is_none()) {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    /// Deletes all records but the seal, as an expiry does: also the canaries, and without a change of the checkpoints.
    /// A purge would do nothing if this machine's clock is behind the one that has written them.
    pub(crate) async fn delete_records(&self, positions: impl Iterator<Item = u64> + Clone) {
        for inbox in &self.inboxes {
            let canaries = table(inbox).await.notes().unwrap().canaries;
            let others = canaries.iter().map(Canary::id);
            for id in positions.clone().map(id_at).chain(others) {
                inbox.store().forget(&inbox.key(id)).await.unwrap();
            }
            let left = inbox.store().count_records(inbox.group()).await.unwrap();
            assert_eq!(left.total, 1, "{}", inbox.group());
        }
    }
}

pub(crate) async fn table<S: Transactions>(inbox: &Inbox<S>) -> CheckpointTable<'_> {
    let store = inbox.store().checkpoints().unwrap();
    CheckpointTable::read(store, inbox.group()).await.unwrap()
}
