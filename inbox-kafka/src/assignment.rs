//! [`Assignment`]: the partitions that this member of the group owns.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use inbox_consumer::FetchLimit;

use crate::partition::{Checkpoint, Delivery, Partition, Position};

/// How much memory the messages may use that wait for a fetch.
const BUFFER_BYTES: usize = 8 << 20;

/// Identifies a delivery from Kafka. It expires when its partition is revoked, even if the partition comes back.
#[derive(Debug, Clone)]
pub struct Receipt {
    pub(crate) tenure: Tenure,
    pub(crate) position: Position,
}

/// The ownership of one partition, from its assignment until it is revoked. Unique in this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tenure(u64);

impl Tenure {
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartitionName {
    pub(crate) topic: String,
    pub(crate) number: i32,
}

#[derive(Debug, Default)]
pub(crate) struct Assignment {
    partitions: BTreeMap<Tenure, (PartitionName, Partition)>,
    tenures: BTreeMap<String, BTreeMap<i32, Tenure>>,
    /// Where the next fetch begins, so that a busy partition does not starve the others.
    turn: Tenure,
}

impl Assignment {
    pub(crate) fn assign(&mut self, topic: &str, number: i32) {
        let tenures = self.tenures.entry(topic.into()).or_default();
        let tenure = *tenures.entry(number).or_insert_with(Tenure::next);
        let topic = topic.into();
        let new = (PartitionName { topic, number }, Partition::default());
        self.partitions.entry(tenure).or_insert(new);
    }

    /// Forgets a partition and its messages. Returns what remains to be committed.
    pub(crate) fn revoke(&mut self, topic: &str, number: i32) -> Option<(PartitionName, Checkpoint)> {
        let tenure = self.tenures.get_mut(topic)?.remove(&number)?;
        let (name, partition) = self.partitions.remove(&tenure)?;
        Some((name, partition.parting_checkpoint()?))
    }

    pub(crate) fn named(&mut self, topic: &str, number: i32) -> Option<&mut Partition> {
        self.during(*self.tenures.get(topic)?.get(&number)?)
    }

    /// Returns the partition of a tenure, unless that has ended.
    pub(crate) fn during(&mut self, tenure: Tenure) -> Option<&mut Partition> {
        self.partitions.get_mut(&tenure).map(|(_, partition)| partition)
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values().map(|(_, partition)| partition)
    }

    pub(crate) fn partitions_mut(&mut self) -> impl Iterator<Item = &mut Partition> {
        self.partitions.values_mut().map(|(_, partition)| partition)
    }

    /// Returns the values that `select` finds, with the names of their partitions.
    pub(crate) fn select<T>(&self, select: impl Fn(&Partition) -> Option<T>) -> Vec<(PartitionName, T)> {
        self.partitions
            .values()
            .filter_map(|(name, partition)| select(partition).map(|value| (name.clone(), value)))
            .collect()
    }

    /// Returns how many more bytes may be buffered.
    pub(crate) fn room(&self) -> usize {
        BUFFER_BYTES.saturating_sub(self.partitions().map(Partition::buffered_bytes).sum())
    }

    /// Returns whether it is worth resuming paused partitions.
    pub(crate) fn is_running_low(&self) -> bool {
        let room = self.room();
        room > BUFFER_BYTES / 2 || (room > 0 && !self.partitions().any(Partition::has_fresh))
    }

    pub(crate) fn deliver(&mut self, now: Instant, mut limit: FetchLimit) -> Vec<(Tenure, Delivery)> {
        let mut deliveries = Vec::new();
        for range in [self.turn..Tenure(u64::MAX), Tenure(0)..self.turn] {
            for (&tenure, (_, partition)) in self.partitions.range_mut(range) {
                while deliveries.len() < limit.messages {
                    let max_size = if deliveries.is_empty() { usize::MAX } else { limit.bytes };
                    let Some(delivery) = partition.deliver(now, max_size) else {
                        break;
                    };
                    limit.bytes = limit.bytes.saturating_sub(delivery.received.size());
                    deliveries.push((tenure, delivery));
                }
            }
        }
        if let Some((Tenure(first), _)) = deliveries.first() {
            self.turn = Tenure(first + 1);
        }
        deliveries
    }
}
