//! [`FaultMonitor`] runs on its own thread, and polls Kafka for problems that the consuming client does not report.
//!
//! It detects missing topics, leaderless partitions, a missing group coordinator, messages deleted before they were
//! read, and partitions that nobody is consuming. It uses a separate client that never joins the group. On the
//! consuming client's connections, its requests would queue behind fetches, and a request timeout would break those
//! fetches too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::metadata::MetadataTopic;
use rdkafka::{Offset, TopicPartitionList};

use super::group_stalls::GroupStallDetector;
use super::member::MemberContext;
use super::offsets;
use super::protocol_check::ProtocolCheck;
use super::state::{ConsumerState, Phase};
use crate::delivery::assignment::PartitionName;
use crate::delivery::partition::{Gap, Partition};
use crate::error::{self, Failure};
use crate::settings::OffsetReset;

/// Interval between inspections while the consumer is healthy.
const INTERVAL: Duration = Duration::from_secs(5);

/// Interval between inspections while the consumer is starting or failing.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// How often the monitor checks whether the partition assignment has changed.
const TICK: Duration = Duration::from_millis(100);

pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct FaultMonitor {
    pub(crate) client: BaseConsumer<MemberContext>,
    pub(crate) state: Arc<ConsumerState>,
    /// The subscribed topic names, excluding regex patterns.
    pub(crate) topics: Vec<String>,
    pub(crate) offset_reset: OffsetReset,
    /// How long a lagging partition's committed offset may stay unchanged before [`GroupStallDetector`] reports it.
    pub(crate) max_poll_interval: Duration,
    /// `None` with the classic protocol, which every server supports.
    pub(crate) protocol_check: Option<ProtocolCheck>,
}

/// This member's partitions. Each comes with its [`Gap`], if we have yet to check whether Kafka deleted messages there.
/// The gaps are a snapshot from just before we ask Kafka.
pub(crate) type OwnedPartitions = Vec<(PartitionName, Option<Gap>)>;

impl FaultMonitor {
    /// Runs until the broker has stopped.
    pub(crate) fn run(&self) {
        self.state.block_while_unused();
        let mut ended_at = None::<Instant>;
        let mut inspected = OwnedPartitions::new();
        let mut has_failed = false;
        let mut group_stalls = GroupStallDetector::new(self.max_poll_interval);
        while self.state.phase() == Phase::Running {
            // Poll only to refresh OAuth tokens. We can ignore errors, because the consuming client reports them too.
            self.client.poll(TICK);
            let is_healthy = !has_failed && self.state.health.lock().is_working();
            let interval = if is_healthy { INTERVAL } else { SHORT_INTERVAL };
            let gap = |partition: &Partition| (!partition.needs_committed_offset()).then(|| partition.gap());
            let owned = self.state.assignment.lock().select(gap);
            let is_same = (owned.iter().map(|(name, _)| name)).eq(inspected.iter().map(|(name, _)| name));
            if is_same && ended_at.is_some_and(|time| time.elapsed() < interval) {
                continue;
            }
            let began = Instant::now();
            let result = self.inspect(&owned, is_healthy).and_then(|()| {
                let fetched_at = *self.state.fetched_at.lock();
                let outage = group_stalls.check(&self.client, &self.topics, &owned, fetched_at);
                outage.map_or(Ok(()), |error| Err(Failure::Cause(error)))
            });
            has_failed = result.is_err();
            match result {
                Ok(()) => self.state.health.lock().record_passed_inspection(began),
                // Tolerate a single generic error while healthy, because a partition leader may have just moved.
                Err(Failure::Symptom(_)) if is_healthy => {}
                Err(failure) => self.state.fail(failure),
            }
            ended_at = Some(Instant::now());
            inspected = owned;
        }
    }

    fn inspect(&self, owned: &OwnedPartitions, is_healthy: bool) -> Result<(), Failure> {
        let failure = |what: &str, error: KafkaError| error::from_consumer(&error, &format!("{what}: {error}"));
        let owned_topics: BTreeSet<&String> = owned.iter().map(|(name, _)| &name.topic).collect();
        let named_topics: BTreeSet<&String> = self.topics.iter().collect();
        // Choose the topics to look up. A topic in which we own a partition must exist, so we normally skip it. After a
        // failure we look it up anyway, because the lookup refreshes the client's cache of partition leaders.
        let unknown = if is_healthy {
            &named_topics - &owned_topics
        } else {
            &named_topics | &owned_topics
        };
        for topic in unknown {
            self.check_topic_exists(topic)
                .map_err(|error| failure(&format!("cannot look up the topic {topic}"), error))?;
        }
        self.skip_deleted_messages(owned, TIMEOUT)
            .and_then(|()| self.update_log_ends(owned))
            .map_err(|error| failure("cannot reach all assigned partitions", error))?;
        offsets::find_coordinator(&self.client, TIMEOUT)
            .map_err(|error| failure("cannot reach the group's coordinator", error))?;
        let has_worked = self.state.health.lock().has_worked();
        match &self.protocol_check {
            Some(check) if !has_worked => check.run().map_err(|error| failure("cannot join the group", error)),
            _ => Ok(()),
        }
    }

    fn check_topic_exists(&self, topic: &str) -> KafkaResult<()> {
        let metadata = self.client.fetch_metadata(Some(topic), TIMEOUT)?;
        let error = metadata.topics().iter().find_map(MetadataTopic::error);
        error.map_or(Ok(()), |code| Err(KafkaError::MetadataFetch(code.into())))
    }

    /// Asks each partition's leader for its log start or log end offset, depending on `boundary`.
    fn list_offsets(
        &self,
        owned: &OwnedPartitions,
        boundary: Offset,
        timeout: Duration,
    ) -> KafkaResult<TopicPartitionList> {
        let mut request = TopicPartitionList::new();
        if owned.is_empty() {
            return Ok(request);
        }
        for (name, _) in owned {
            request.add_partition_offset(&name.topic, name.number, boundary)?;
        }
        self.client.offsets_for_times(request, timeout)
    }

    /// Refreshes each assigned partition's log end offset, which [stall detection](crate::fetch::client_stalls) needs
    /// to see lag.
    fn update_log_ends(&self, owned: &OwnedPartitions) -> KafkaResult<()> {
        for element in self.list_offsets(owned, Offset::End, TIMEOUT)?.elements() {
            if let Some(partition) = self
                .state
                .assignment
                .lock()
                .by_name(element.topic(), element.partition())
            {
                partition.log_end = element.error().ok().and(element.offset().to_raw());
            }
        }
        Ok(())
    }

    /// Asks Kafka for each partition's oldest remaining offset, and moves our position up to that offset. Logs a
    /// warning if Kafka deleted messages before we read them.
    ///
    /// With `auto.offset.reset=error`, the position is left unchanged.
    pub(crate) fn skip_deleted_messages(&self, owned: &OwnedPartitions, timeout: Duration) -> KafkaResult<()> {
        let starts = self.list_offsets(owned, Offset::Beginning, timeout)?;
        for ((PartitionName { topic, number, .. }, gap), element) in owned.iter().zip(starts.elements()) {
            element.error()?;
            let (Offset::Offset(start), OffsetReset::Earliest) = (element.offset(), self.offset_reset) else {
                continue;
            };
            let mut assignment = self.state.assignment.lock();
            let partition = assignment.by_name(topic, *number);
            let lost = partition.map_or(0, |partition| partition.skip_deleted(start, *gap));
            drop(assignment);
            if lost > 0 {
                tracing::warn!(
                    code = "kafka_messages_deleted",
                    topic,
                    partition = number,
                    lost,
                    help = "Up to `lost` messages are missing; have their producers resend them with the same ids. To \
                            prevent this, raise the topic's retention, and alert on the group's lag.",
                    "Kafka deleted messages before the consumer read them; they are lost unless their producers resend \
                     them"
                );
            }
        }
        Ok(())
    }
}
