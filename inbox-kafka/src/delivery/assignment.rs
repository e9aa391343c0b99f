//! [`Assignment`] tracks the partitions currently assigned to this group member.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use inbox_consumer::FetchLimit;
use inbox_consumer::broker::{LogPosition, LogProgress};
use inbox_core::MessageId;

use super::commit::Commit;
use super::database_tag::DatabaseName;
use super::partition::{Delivery, Partition, Position, Progress};
use crate::message::check_topic;

/// Memory budget for messages buffered across all partitions. Once it is used up, a partition may keep buffering only
/// up to its fair share (this budget divided by the number of partitions).
const BUFFER_BYTES: usize = 8 << 20;

/// Identifies a delivery from Kafka. A receipt becomes invalid when its partition is revoked, even if the partition is
/// later assigned to this consumer again.
#[derive(Debug, Clone)]
pub struct Receipt {
    pub(crate) tenure: Tenure,
    pub(crate) position: Position,
    /// Set once the id source has run.
    pub(crate) id: Option<MessageId>,
}

/// Identifies one period of owning a partition, from assignment to revocation. Unique within this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tenure(u64);

impl Tenure {
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionName {
    pub(crate) topic: String,
    pub(crate) number: i32,
    /// `topic/number`, the name that checkpoints use for the partition.
    text: Arc<str>,
}

impl PartitionName {
    pub(crate) fn new(topic: &str, number: i32) -> Self {
        let (topic, text) = (topic.into(), format!("{topic}/{number}").into());
        Self { topic, number, text }
    }

    /// Returns a name such as `orders/3`.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (topic, number) = text.split_once('/')?;
        check_topic(topic).ok()?;
        Some(Self::new(topic, number.parse().ok().filter(|number| *number >= 0)?))
    }
}

/// A partition that we no longer own. We keep its last committed offset, because the consumer still needs to save that
/// offset in the database as a checkpoint.
#[derive(Debug)]
struct RevokedPartition {
    progress: Progress,
    /// `false` while the partition's final offset commit is in flight.
    is_over: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Assignment {
    partitions: BTreeMap<Tenure, (PartitionName, Partition)>,
    tenures: BTreeMap<String, BTreeMap<i32, Tenure>>,
    revoked: BTreeMap<Arc<str>, RevokedPartition>,
    /// The partition that the next fetch starts with. Rotating it keeps a busy partition from starving the others.
    round_robin_start: Tenure,
    /// The name of the database in which this consumer processes messages, if known. Offset commits include the name in
    /// their metadata. Set by `Log::work_for`.
    pub(crate) database: Option<DatabaseName>,
}

impl Assignment {
    pub(crate) fn assign(&mut self, topic: &str, number: i32) {
        let tenures = self.tenures.entry(topic.into()).or_default();
        let tenure = *tenures.entry(number).or_insert_with(Tenure::next);
        let new = (PartitionName::new(topic, number), Partition::default());
        self.partitions.entry(tenure).or_insert(new);
    }

    /// Removes a partition and drops its buffered messages. Returns the partition's last offset commit, if any.
    ///
    /// The caller must send that commit to Kafka, then pass the outcome to
    /// [`finish_revocation`](Self::finish_revocation).
    pub(crate) fn revoke(&mut self, topic: &str, number: i32) -> Option<(PartitionName, Commit)> {
        let tenure = self.tenures.get_mut(topic)?.remove(&number)?;
        let (name, partition) = self.partitions.remove(&tenure)?;
        let commit = partition.final_commit();
        self.retire(&name, partition);
        Some((name, commit?))
    }

    /// Removes all partitions and drops their buffered messages.
    ///
    /// The caller must send any last offset commits to Kafka, then pass the outcome to
    /// [`finish_revocation`](Self::finish_revocation).
    pub(crate) fn revoke_all(&mut self) {
        self.tenures.clear();
        for (name, partition) in mem::take(&mut self.partitions).into_values() {
            self.retire(&name, partition);
        }
    }

    fn retire(&mut self, name: &PartitionName, partition: Partition) {
        // This tenure has nothing to report, and the previous one's checkpoint may still be open.
        if partition.progress.floor().is_none() {
            return;
        }
        let revoked = RevokedPartition {
            progress: partition.progress,
            is_over: false,
        };
        self.revoked.insert(Arc::clone(&name.text), revoked);
    }

    /// Records that we have stopped committing offsets for all revoked partitions. `confirmed` lists their last
    /// commits, if Kafka accepted them.
    pub(crate) fn finish_revocation(&mut self, confirmed: &[(PartitionName, Commit)]) {
        for (name, commit) in confirmed {
            if let Some(revoked) = self.revoked.get_mut(&name.text) {
                revoked.progress.confirm(*commit);
            }
        }
        self.revoked.values_mut().for_each(|revoked| revoked.is_over = true);
    }

    /// Returns the latest progress of every partition that this member owns or has owned.
    pub(crate) fn progress(&self) -> Vec<LogProgress> {
        let revoked = self.revoked.iter().filter_map(|(name, revoked)| {
            let mut report = revoked.progress.report(name, self.database)?;
            report.is_over = revoked.is_over;
            Some(report)
        });
        let current = (self.partitions.values())
            .filter_map(|(name, partition)| partition.progress.report(&name.text, self.database));
        let mut latest = BTreeMap::new();
        for report in revoked.chain(current) {
            latest.insert(Arc::clone(&report.partition), report);
        }
        latest.into_values().collect()
    }

    pub(crate) fn by_name(&mut self, topic: &str, number: i32) -> Option<&mut Partition> {
        self.by_tenure(self.tenure(topic, number)?)
    }

    pub(crate) fn tenure(&self, topic: &str, number: i32) -> Option<Tenure> {
        self.tenures.get(topic)?.get(&number).copied()
    }

    /// Returns the partition owned under `tenure`, or `None` if it has been revoked since.
    pub(crate) fn by_tenure(&mut self, tenure: Tenure) -> Option<&mut Partition> {
        self.partitions.get_mut(&tenure).map(|(_, partition)| partition)
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.partitions.values().map(|(_, partition)| partition)
    }

    pub(crate) fn partitions_mut(&mut self) -> impl Iterator<Item = &mut Partition> {
        self.partitions.values_mut().map(|(_, partition)| partition)
    }

    /// Calls `select` on every assigned partition, and returns each `Some` value along with the partition's name.
    pub(crate) fn select<T>(&self, select: impl Fn(&Partition) -> Option<T>) -> Vec<(PartitionName, T)> {
        self.partitions
            .values()
            .filter_map(|(name, partition)| select(partition).map(|value| (name.clone(), value)))
            .collect()
    }

    /// Returns how many more bytes may be buffered.
    pub(crate) fn free_bytes(&self) -> usize {
        BUFFER_BYTES.saturating_sub(self.partitions().map(Partition::buffered_bytes).sum())
    }

    /// Returns the number of bytes that each partition may always buffer, even when the overall buffer is full.
    pub(crate) fn fair_share(&self) -> usize {
        BUFFER_BYTES / self.partitions.len().max(1)
    }

    /// Returns whether to read more messages into the buffer. That is the case if either:
    ///
    /// - the buffer is less than half full, or
    /// - the buffer has free space, and no message in it is waiting for its first delivery.
    pub(crate) fn is_running_low(&self) -> bool {
        self.free_bytes() > BUFFER_BYTES / 2 || self.is_exhausted()
    }

    /// Returns whether every buffered message has been delivered at least once, and the buffer has space for more.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.free_bytes() > 0 && !self.partitions().any(Partition::has_undelivered)
    }

    /// Returns up to `limit` buffered messages, drawn as evenly as possible from the partitions that have messages
    /// ready.
    pub(crate) fn deliver(
        &mut self,
        now: Instant,
        mut limit: FetchLimit,
    ) -> Vec<(Tenure, Option<LogPosition>, Delivery)> {
        let mut deliveries = Vec::with_capacity(limit.messages.min(self.partitions().map(Partition::buffered).sum()));
        // A message that exceeds the byte limit can only be returned as the first message of a fetch. Remember the
        // first partition that we skip because of the limit, and start the next fetch there. Otherwise its large
        // message might never be delivered.
        let mut first_skipped = None;
        while deliveries.len() < limit.messages {
            let before = deliveries.len();
            let ready = self
                .partitions()
                .filter(|partition| partition.next(now).is_some())
                .count();
            let per_partition = (limit.messages - before).div_ceil(ready.max(1));
            for range in [
                self.round_robin_start..Tenure(u64::MAX),
                Tenure(0)..self.round_robin_start,
            ] {
                for (&tenure, (name, partition)) in self.partitions.range_mut(range) {
                    for taken in 0..per_partition.min(limit.messages - deliveries.len()) {
                        let max_size = if deliveries.is_empty() { usize::MAX } else { limit.bytes };
                        let Some(delivery) = partition.deliver(now, max_size) else {
                            if before + taken == 0 && partition.next(now).is_some() {
                                first_skipped.get_or_insert(tenure);
                            }
                            break;
                        };
                        let size = delivery.block.records()[delivery.index].size;
                        limit.bytes = limit.bytes.saturating_sub(size);
                        let log_position = delivery.offset.map(|position| LogPosition {
                            partition: Arc::clone(&name.text),
                            position,
                        });
                        deliveries.push((tenure, log_position, delivery));
                    }
                }
            }
            if deliveries.len() == before {
                break;
            }
        }
        if let Some((Tenure(last), ..)) = deliveries.last() {
            self.round_robin_start = first_skipped.unwrap_or(Tenure(last + 1));
        }
        deliveries
    }
}
