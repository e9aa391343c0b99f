//! [`GroupStallDetector`] detects subscribed partitions that no group member is consuming.
//!
//! The group coordinator can leave a partition unassigned, or assigned to a member that does nothing. The other members
//! get no error and cannot take the partition over. All they can do is watch the group's committed offsets, and report
//! those that stop advancing.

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

/// How many times we poll the committed offsets within one `stall_timeout`.
const CHECKS_PER_TIMEOUT: u32 = 10;

/// We stop looking for stalled partitions if our own application has not asked for messages for this long. The
/// application is probably paused or waiting for the database. The other group members then probably are too, so their
/// offsets are not expected to advance.
const IDLE_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct GroupStallDetector {
    /// How long a lagging partition's committed offset may stay unchanged before the partition counts as stalled.
    stall_timeout: Duration,
    checked_at: Instant,
    /// For each lagging partition that we do not own, its committed offset and when we first saw that offset.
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

    /// Looks for partitions that we do not own, and whose committed offset has stopped advancing despite lag.
    ///
    /// Normally this only logs a warning, so that one stuck member does not make all the others report an outage. It
    /// returns an error only if the whole group is stuck: we own no partitions, and every lagging partition has
    /// stopped.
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
            // Ignore errors here. The fault monitor's own inspection reports an unreachable cluster.
            let found = found.and_then(Result::ok).unwrap_or_default();
            let stalled = self.track_lag(found);
            let is_group_stalled = owned.is_empty() && self.lagging.values().all(|entry| self.is_stalled(entry.1));
            self.outage = match stalled {
                Some(error) if !is_group_stalled => {
                    tracing::warn!(
                        code = "kafka_partitions_stalled",
                        %error,
                        help = "`error` names a partition. Find its owner with `kafka-consumer-groups.sh --describe` \
                                and restart it, or restart the group's coordinator if there is no owner.",
                        "Kafka partitions that this consumer does not own have stopped advancing; their messages are \
                         delayed"
                    );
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

/// Returns the committed offset of each subscribed partition that has lag and is not assigned to this member.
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
        // Ignore a lag of one. Kafka ends each transaction with a control record, which takes up an offset but is never
        // delivered. Other clients do not commit past that record, so they stay one behind even when caught up.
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
