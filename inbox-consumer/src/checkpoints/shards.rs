//! [`Shards`]: looks up the records of messages, each in its own shard.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;
use inbox_core::{Delivery, Error, ErrorKind, MessageId, Result, Transactions};
use tokio::sync::Mutex;

use super::servers::{Failure, Records, Store};
use crate::broker::Fetched;
use crate::job::delivery_from_broker;
use crate::options::{Options, Selector};
use crate::outage::StoreHealth;
use crate::parts;
use crate::retention::Retention;
use crate::source::shard_of;

/// A message from an excerpt.
pub(super) struct Placed {
    pub(super) fetched: Fetched<u64>,
    /// One that belongs to none is a dead letter in the first.
    pub(super) shard: usize,
    delivery: Delivery,
}

impl Placed {
    pub(super) fn ignore_payload(&mut self) {
        self.delivery = self.delivery.id().into();
    }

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
    pub(super) retention: Option<Duration>,
    /// When new records expire, in a store that deletes them by itself.
    pub(super) expiry: Option<Duration>,
    pub(super) health: Arc<StoreHealth>,
    has_given_up: AtomicBool,
    /// The keepers take turns, because a look-up is a claim, and claims of the same messages conflict.
    turn: Mutex<()>,
}

pub(super) struct Shards {
    all: Vec<Shard>,
    select: Option<Selector<usize>>,
    version: Option<u32>,
    compares_payloads: bool,
}

impl Shards {
    pub(super) fn new<S: Transactions>(
        all: &[parts::Shard<S>],
        retention: Option<&Retention<S>>,
        options: &Options,
    ) -> Self {
        let shard = |parts::Shard { inbox, health, .. }: &parts::Shard<S>| {
            let expiry = inbox.store().retention();
            Shard {
                store: Arc::new(Store::new(inbox.clone(), retention.map(|retention| retention.ages))),
                retention: options.retention.or(expiry),
                expiry: expiry.map(|own| own.max(options.retention.unwrap_or_default())),
                health: Arc::clone(health),
                has_given_up: AtomicBool::new(false),
                turn: Mutex::new(()),
            }
        };
        Self {
            all: all.iter().map(shard).collect(),
            select: options.shard.clone(),
            version: options.shard_version,
            compares_payloads: options.compares_payloads,
        }
    }

    /// Returns this consumer's sharding in a partition that has had `last`.
    pub(super) fn sharding_after(&self, last: Sharding) -> Sharding {
        last.continued_with(self.all.len(), self.version.unwrap_or(0))
    }

    /// Returns whether the application promises that no message has moved since a sharding.
    pub(super) fn have_version_of(&self, sharding: Sharding) -> bool {
        self.version == Some(sharding.version)
    }

    /// Returns whether messages can move without a change of the sharding.
    pub(super) fn are_unversioned(&self) -> bool {
        self.are_several() && self.version.is_none()
    }

    pub(super) fn get(&self, shard: usize) -> &Shard {
        &self.all[shard]
    }

    /// Runs a request to a shard, and makes each failure of its store worth waiting for. Only its own keeper decides to give up.
    pub(super) async fn ask<T, E: Into<Failure>>(
        &self,
        shard: usize,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        // Its time limit would slow down the rounds of the others.
        if self.all[shard].health.is_awaited() {
            return Err(Failure::Shard(has_failed(shard)));
        }
        request.await.map_err(|failure| match failure.into() {
            Failure::Store(error) => Failure::Shard(has_failed(shard).with_source(error)),
            failure => failure,
        })
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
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

    /// Returns the messages that should have a record, but have none. They belong to the shard of `table`.
    pub(super) async fn without_record(
        &self,
        table: &CheckpointTable<'_>,
        messages: Vec<Placed>,
    ) -> Result<Vec<Fetched<u64>>> {
        let mut missing = self.sort_by_records(messages).await?.missing;
        if !missing.is_empty() {
            // A forgotten message waits for its next delivery.
            let forgotten = table.forgotten().await?;
            missing.retain(|one| !forgotten.contains(&one.fetched.message.id));
        }
        Ok(missing.into_iter().map(|one| one.fetched).collect())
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

pub(super) fn has_failed(shard: usize) -> Error {
    let text = format!("the checkpoints need all shards now, but number {shard} has failed");
    Error::new(ErrorKind::Unavailable, text)
}
