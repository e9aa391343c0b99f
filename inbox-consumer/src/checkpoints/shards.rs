//! [`Shards`]: looks up the records of messages, each in its own shard.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use inbox_core::{Delivery, Fingerprint, Message, Result};
use tokio::sync::Mutex;

use super::servers::Records;
use crate::broker::Fetched;
use crate::options::{Options, Selector};
use crate::source::shard_of;

/// The messages of an excerpt.
#[derive(Default)]
pub(super) struct Sorted {
    /// Those without a record.
    pub(super) missing: Vec<Fetched<u64>>,
    /// The positions of the others.
    pub(super) recorded: Vec<u64>,
}

pub(super) struct Shards {
    /// The keepers take turns, because a look-up is a claim, and claims of the same messages conflict.
    stores: Vec<Mutex<Arc<dyn Records>>>,
    select: Option<Selector<usize>>,
    compares_payloads: bool,
}

impl Shards {
    pub(super) fn new(stores: &[Arc<dyn Records>], options: &Options) -> Self {
        Self {
            stores: stores.iter().cloned().map(Mutex::new).collect(),
            select: options.shard.clone(),
            compares_payloads: options.compares_payloads,
        }
    }

    pub(super) fn are_several(&self) -> bool {
        self.stores.len() > 1
    }

    /// Returns the position of a message's shard. One that belongs to none is a dead letter in the first.
    pub(super) fn of(&self, message: &Message) -> usize {
        shard_of(self.select.as_ref(), self.stores.len(), message).unwrap_or(0)
    }

    /// Keeps the order of the messages, and asks only the shards that they belong to.
    pub(super) async fn sort_by_records(&self, messages: Vec<Fetched<u64>>) -> Result<Sorted> {
        let places: Vec<(usize, Delivery)> = (messages.iter())
            .map(|Fetched { message, .. }| (self.of(message), self.delivery(message)))
            .collect();
        let mut by_shard: BTreeMap<usize, Vec<Delivery>> = BTreeMap::new();
        for &(shard, delivery) in &places {
            by_shard.entry(shard).or_default().push(delivery);
        }
        let mut missing = HashSet::new();
        for (shard, deliveries) in by_shard {
            let found = self.stores[shard].lock().await.missing(&deliveries).await?;
            missing.extend(found.into_iter().map(|delivery| (shard, delivery)));
        }
        let mut sorted = Sorted::default();
        for (fetched, place) in messages.into_iter().zip(places) {
            if missing.contains(&place) {
                sorted.missing.push(fetched);
            } else {
                sorted.recorded.push(fetched.receipt);
            }
        }
        Ok(sorted)
    }

    fn delivery(&self, message: &Message) -> Delivery {
        let delivery = Delivery::new(message.id);
        let fingerprint = self.compares_payloads.then(|| Fingerprint::of(&message.payload));
        fingerprint.map_or(delivery, |fingerprint| delivery.with_fingerprint(fingerprint))
    }
}
