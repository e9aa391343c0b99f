//! [`Setup`]: the servers and settings that all parts of a keeper use.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Delivery, Fingerprint, Message, Result};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::gate::Lanes;
use super::servers::{Reader, Records};
use super::{Checkpointing, News};
use crate::broker::Fetched;
use crate::counts::LiveCounts;
use crate::outage::StoreHealth;

/// One shard's messages of an excerpt.
#[derive(Default)]
pub(super) struct Sorted {
    /// Those without a record.
    pub(super) missing: Vec<Fetched<u64>>,
    /// The positions of the others.
    pub(super) recorded: Vec<u64>,
}

/// What does not change while a keeper runs.
pub(super) struct Setup {
    pub(super) store: Box<dyn Records>,
    /// Without a log, the keeper only notes the source.
    pub(super) log: Option<Reader>,
    pub(super) source: Option<String>,
    pub(super) shard: usize,
    /// Returns whether a message belongs to this shard.
    pub(super) is_own: Box<dyn Fn(&Message) -> bool + Send + Sync>,
    pub(super) mode: Checkpointing,
    pub(super) compares_payloads: bool,
    pub(super) retention: Option<Duration>,
    /// When new records expire, in a store that deletes them by itself.
    pub(super) expiry: Option<Duration>,
    pub(super) health: Arc<StoreHealth>,
    pub(super) counts: LiveCounts,
    pub(super) lanes: Arc<Mutex<Lanes>>,
    pub(super) news: mpsc::UnboundedSender<(usize, News)>,
}

impl Setup {
    pub(super) fn tell(&self, news: News) {
        // The consumer's loop may have ended.
        let _ = self.news.send((self.shard, news));
    }

    pub(super) async fn table(&self) -> Result<CheckpointTable<'_>> {
        CheckpointTable::read(self.store.as_checkpoints(), self.store.group()).await
    }

    /// Looks up the records of those messages that belong to this shard.
    pub(super) async fn sort_by_records(&self, mut messages: Vec<Fetched<u64>>) -> Result<Sorted> {
        messages.retain(|fetched| (self.is_own)(&fetched.message));
        let delivery = |Fetched { message, .. }: &Fetched<u64>| {
            let delivery = Delivery::new(message.id);
            let fingerprint = self.compares_payloads.then(|| Fingerprint::of(&message.payload));
            fingerprint.map_or(delivery, |fingerprint| delivery.with_fingerprint(fingerprint))
        };
        let deliveries: Vec<Delivery> = messages.iter().map(delivery).collect();
        let (missing, mut sorted) = (self.store.missing(&deliveries).await?, Sorted::default());
        for (fetched, delivery) in messages.into_iter().zip(deliveries) {
            if missing.contains(&delivery) {
                sorted.missing.push(fetched);
            } else {
                sorted.recorded.push(fetched.receipt);
            }
        }
        Ok(sorted)
    }
}
