//! [`Shards`]: looks up the records of messages, each in its own shard.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::operators::Sharding;
use inbox_core::{Delivery, MessageId, Result};
use tokio::sync::Mutex;

use super::servers::Records;
use crate::broker::Fetched;
use crate::job::delivery_from_broker;
use crate::options::{Options, Selector};
use crate::source::shard_of;

/// A message from an excerpt.
pub(super) struct Placed {
    pub(super) fetched: Fetched<u64>,
    /// One that belongs to none is a dead letter in the first.
    pub(super) shard: usize,
    delivery: Delivery,
}

impl Placed {
    pub(super) const fn position(&self) -> u64 {
        self.fetched.receipt
    }
}

/// The messages of an excerpt, in their order.
pub(super) struct Sorted {
    pub(super) recorded: Vec<Placed>,
    pub(super) missing: Vec<Placed>,
}

pub(super) struct Shard {
    pub(super) store: Arc<dyn Records>,
    has_given_up: AtomicBool,
    /// The keepers take turns, because a look-up is a claim, and claims of the same messages conflict.
    turn: Mutex<()>,
}

pub(super) struct Shards {
    all: Vec<Shard>,
    select: Option<Selector<usize>>,
    version: u32,
    compares_payloads: bool,
}

impl Shards {
    pub(super) fn new(stores: &[Arc<dyn Records>], options: &Options) -> Self {
        let shard = |store| Shard {
            store,
            has_given_up: AtomicBool::new(false),
            turn: Mutex::new(()),
        };
        Self {
            all: stores.iter().cloned().map(shard).collect(),
            select: options.shard.clone(),
            version: options.shard_version,
            compares_payloads: options.compares_payloads,
        }
    }

    /// Returns this consumer's sharding in a partition that has had `last`.
    pub(super) fn sharding_after(&self, last: Sharding) -> Sharding {
        last.continued_with(self.all.len(), self.version)
    }

    pub(super) fn are_several(&self) -> bool {
        self.all.len() > 1
    }

    pub(super) fn except(&self, shard: usize) -> impl Iterator<Item = (usize, &Shard)> {
        self.all.iter().enumerate().filter(move |(index, _)| *index != shard)
    }

    /// Notes that a shard's keeper has ended, so that no other one waits for it.
    pub(super) fn give_up(&self, shard: usize) {
        self.all[shard].has_given_up.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_keeper(&self, shard: usize) -> bool {
        self.all[shard].has_keeper()
    }

    pub(super) fn place(&self, messages: Vec<Fetched<u64>>) -> Vec<Placed> {
        let place = |fetched: Fetched<u64>| Placed {
            shard: shard_of(self.select.as_ref(), self.all.len(), &fetched.message).unwrap_or(0),
            delivery: delivery_from_broker(&fetched.message, self.compares_payloads),
            fetched,
        };
        messages.into_iter().map(place).collect()
    }

    /// Asks only the shards that the messages belong to. No worker may have these.
    pub(super) async fn sort_by_records(&self, messages: Vec<Placed>) -> Result<Sorted> {
        let mut by_shard: BTreeMap<usize, Vec<Delivery>> = BTreeMap::new();
        for one in &messages {
            by_shard.entry(one.shard).or_default().push(one.delivery);
        }
        let mut found = HashSet::new();
        for (shard, deliveries) in by_shard {
            let recorded = self.all[shard].recorded(deliveries).await?;
            found.extend(recorded.into_iter().map(|delivery| (shard, delivery)));
        }
        let (recorded, missing) = (messages.into_iter()).partition(|one| found.contains(&(one.shard, one.delivery)));
        Ok(Sorted { recorded, missing })
    }
}

impl Shard {
    pub(super) fn has_keeper(&self) -> bool {
        !self.has_given_up.load(Ordering::Relaxed)
    }

    async fn recorded(&self, mut deliveries: Vec<Delivery>) -> Result<Vec<Delivery>> {
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let possible: HashSet<_> = self
            .store
            .may_have_records(self.store.group(), &ids)
            .await?
            .into_iter()
            .collect();
        deliveries.retain(|delivery| possible.contains(&delivery.id()));
        let _turn = self.turn.lock().await;
        let missing = self.store.missing(&deliveries).await?;
        deliveries.retain(|delivery| !missing.contains(delivery));
        Ok(deliveries)
    }
}
