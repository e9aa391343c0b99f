//! [`GroupStallDetector`]: notices partitions of the subscription on which no member works.
//!
//! A coordinator can leave a partition without an owner, or with one that does nothing. The other members get no error,
//! and cannot take it. So they watch the group's offsets, and report what they see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::metadata::MetadataTopic;
use rdkafka::{Offset, TopicPartitionList};

use super::fault_monitor::{OwnedPartitions, TIMEOUT};
use super::member::MemberContext;
use crate::delivery::assignment::PartitionName;

/// How often the offsets are read in the time for which they may stand still.
const CHECKS_PER_TIMEOUT: u32 = 10;

/// If the consumer has not fetched for this time, its whole group is probably paused, or waits for the database.
const IDLE_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct GroupStallDetector {
    /// How long an offset may stand still while messages wait.
    stall_timeout: Duration,
    checked_at: Instant,
    /// The group's offset in each partition of others in which messages wait, and since when it is there.
    lagging: BTreeMap<PartitionName, (Offset, Instant)>,
    outage: Option<Error>,
}

impl GroupStallDetector {
    pub(crate) fn new(stall_timeout: Duration) -> Self {
        Self {
            stall_timeout,
            checked_at: Instant::now(),
            lagging: BTreeMap::new(),
            outage: None,
        }
    }

    /// Warns of stalled partitions. Returns an outage if this member has no partitions, and all in which messages wait
    /// are stalled. Otherwise, one blocked member would make all others report an outage.
    pub(crate) fn check(
        &mut self,
        client: &BaseConsumer<MemberContext>,
        topics: &[String],
        owned: &OwnedPartitions,
        fetched_at: Option<Instant>,
    ) -> Option<Error> {
        let is_outage = self.outage.is_some();
        if is_outage || self.checked_at.elapsed() >= self.stall_timeout / CHECKS_PER_TIMEOUT {
            let is_fetching = fetched_at.is_some_and(|time| time.elapsed() < IDLE_AFTER);
            let found = is_fetching.then(|| lagging_unowned_partitions(client, topics, owned));
            self.checked_at = Instant::now();
            // Ignore an error, because the monitor's inspection reports what cannot be reached.
            let found = found.and_then(Result::ok).unwrap_or_default();
            let stalled = self.track_lag(found);
            let is_group_stalled = owned.is_empty() && self.lagging.values().all(|entry| self.is_stalled(entry.1));
            self.outage = match stalled {
                Some(error) if !is_group_stalled => {
                    tracing::warn!("{error}");
                    None
                }
                outage => outage,
            };
        }
        self.outage.clone()
    }

    fn is_stalled(&self, since: Instant) -> bool {
        self.checked_at.duration_since(since) >= self.stall_timeout
    }

    fn track_lag(&mut self, found: Vec<(PartitionName, Offset)>) -> Option<Error> {
        let timestamped = found.into_iter().map(|(name, offset)| {
            let same = self.lagging.get(&name).filter(|(earlier, _)| *earlier == offset);
            let since = same.map_or(self.checked_at, |(_, since)| *since);
            (name, (offset, since))
        });
        self.lagging = timestamped.collect();
        let mut stalled = self.lagging.iter().filter(|(_, (_, since))| self.is_stalled(*since));
        let (PartitionName { topic, number, .. }, _) = stalled.next()?;
        let text = format!(
            "messages wait in {topic}/{number} and {} more partitions that this consumer does not have, and the group has not \
             advanced there for {:?}; find their owner with `kafka-consumer-groups.sh --describe`, and restart it, or the \
             group's coordinator if there is none",
            stalled.count(),
            self.stall_timeout
        );
        Some(Error::new(ErrorKind::Unavailable, text))
    }
}

/// Returns the group's offsets in the partitions of others in which messages wait.
fn lagging_unowned_partitions(
    client: &BaseConsumer<MemberContext>,
    topics: &[String],
    owned: &OwnedPartitions,
) -> KafkaResult<Vec<(PartitionName, Offset)>> {
    let own: BTreeSet<(&String, i32)> = owned.iter().map(|(name, _)| (&name.topic, name.number)).collect();
    let topics: BTreeSet<&String> = topics.iter().chain(own.iter().map(|(topic, _)| *topic)).collect();
    let mut others = TopicPartitionList::new();
    for topic in topics {
        let metadata = client.fetch_metadata(Some(topic), TIMEOUT)?;
        for partition in metadata.topics().iter().flat_map(MetadataTopic::partitions) {
            if !own.contains(&(topic, partition.id())) {
                others.add_partition_offset(topic, partition.id(), Offset::End)?;
            }
        }
    }
    if others.count() == 0 {
        return Ok(Vec::new());
    }
    let ends = client.offsets_for_times(others.clone(), TIMEOUT)?;
    let committed = client.committed_offsets(others, TIMEOUT)?;
    let lagging = committed.elements().into_iter().filter_map(|element| {
        let end = ends.find_partition(element.topic(), element.partition())?.offset();
        let next = element.offset().to_raw()?.max(0);
        // A lag of one is no waiting message, because other clients stay before the marker that ends a transaction.
        let has_messages = element.error().is_ok() && end.to_raw()? > next + 1;
        has_messages.then(|| {
            (
                PartitionName::new(element.topic(), element.partition()),
                element.offset(),
            )
        })
    });
    Ok(lagging.collect())
}
