//! [`ReadClient`] reads offset ranges from several partitions of one topic in shared requests.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_consumer::FetchLimit;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::BorrowedMessage;
use rdkafka::metadata::{Metadata, MetadataTopic};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};

use crate::connection::oauth::TokenProvider;
use crate::delivery::assignment::PartitionName;
use crate::error;
use crate::fetch::member::MemberContext;
use crate::message::block::Block;

pub(crate) struct Query {
    pub(crate) partition: PartitionName,
    pub(crate) offsets: Range<u64>,
    pub(crate) limit: FetchLimit,
}

/// The messages that a [`Query`] read. Once their ids are extracted, the caller returns them as an
/// [`Excerpt`](inbox_consumer::broker::Excerpt).
pub(crate) struct RawExcerpt {
    pub(crate) messages: Block,
    pub(crate) end: u64,
    pub(crate) deleted: u64,
    pub(crate) log_end: u64,
}

/// A Kafka client for reading offset ranges. Partitions are assigned only for the duration of a read. Unassigning
/// discards prefetched messages, so a read never sees stale data from a log that has since changed.
pub(super) struct ReadClient {
    client: BaseConsumer<MemberContext>,
    /// Set after a failed read, so that the client gets recreated. A client does not recover from every failure. For
    /// example, a recreated topic's leader epoch starts at zero again, so librdkafka considers the new leader outdated
    /// and ignores it.
    pub(super) may_be_stuck: bool,
}

/// Metadata for one topic, used to check which partitions have a leader.
pub(super) struct Leaders(Metadata);

impl Leaders {
    /// Fails if the queried partition is missing or has no leader. Reading it would block until a leader appears, and
    /// delay the other partitions in the batch.
    pub(super) fn find(&self, query: &Query) -> KafkaResult<()> {
        let mut partitions = self.0.topics().iter().flat_map(MetadataTopic::partitions);
        let code = match partitions.find(|partition| partition.id() == query.partition.number) {
            Some(partition) if partition.leader() >= 0 => return Ok(()),
            Some(_) => RDKafkaErrorCode::LeaderNotAvailable,
            None => (self.0.topics().iter().find_map(MetadataTopic::error))
                .map_or(RDKafkaErrorCode::UnknownTopicOrPartition, Into::into),
        };
        Err(KafkaError::MetadataFetch(code))
    }
}

/// A query that is still collecting messages.
struct PendingQuery<'f> {
    found: &'f mut RawExcerpt,
    /// Exclusive upper bound of the offsets to collect.
    until: u64,
    limit: FetchLimit,
}

impl PendingQuery<'_> {
    /// Adds a message to the query's result, unless it exceeds the query's limits. Returns whether the query is
    /// complete.
    ///
    /// `bytes` is the total size read so far, including for other queries that run at the same time. Applying the byte
    /// limit to that total keeps many concurrent queries from using much more memory than one.
    fn push(&mut self, message: &BorrowedMessage<'_>, bytes: &mut usize) -> bool {
        let RawExcerpt { messages, end, .. } = self.found;
        let offset = message.offset().unsigned_abs();
        *bytes += messages.push(message).size;
        let count = messages.records().len();
        if offset >= self.until || (*bytes > self.limit.bytes && count > 1) {
            messages.pop();
            *end = offset.min(self.until);
            return true;
        }
        *end = offset + 1;
        *end == self.until || count >= self.limit.messages
    }
}

impl ReadClient {
    pub(super) fn connect(config: &ClientConfig, tokens: TokenProvider) -> KafkaResult<Self> {
        let client: BaseConsumer<MemberContext> =
            config.create_with_context(MemberContext::new(Arc::default(), tokens))?;
        // Poll once to obtain the first OAuth token.
        client.poll(Duration::from_millis(1));
        Ok(Self {
            client,
            may_be_stuck: false,
        })
    }

    pub(super) fn leaders(&self, topic: &str, timeout: Duration) -> KafkaResult<Leaders> {
        self.client.fetch_metadata(Some(topic), timeout).map(Leaders)
    }

    /// Runs queries for distinct partitions of one topic, and returns the results in the same order. `timeout` limits
    /// each wait for a response or message, not the whole read.
    pub(super) fn read(&mut self, queries: &[&Query], timeout: Duration) -> KafkaResult<Vec<RawExcerpt>> {
        let found = self.try_read(queries, timeout);
        self.may_be_stuck = found.is_err();
        found
    }

    fn try_read(&self, queries: &[&Query], timeout: Duration) -> KafkaResult<Vec<RawExcerpt>> {
        let starts = self.offsets(queries, Offset::Beginning, timeout)?;
        // With `read_committed` isolation, the end offset is the start of the first open transaction, if there is one.
        let ends = self.offsets(queries, Offset::End, timeout)?;
        let empty_excerpt = |(query, (log_start, log_end)): (&&Query, (&u64, u64))| RawExcerpt {
            messages: Block::new(&query.partition.topic, query.partition.number),
            end: query.offsets.end,
            deleted: query.offsets.end.min(*log_start).saturating_sub(query.offsets.start),
            log_end,
        };
        let mut all: Vec<_> = queries.iter().zip(starts.iter().zip(ends)).map(empty_excerpt).collect();

        let mut pending = BTreeMap::new();
        let mut partitions = TopicPartitionList::new();
        for ((query, found), log_start) in queries.iter().zip(&mut all).zip(starts) {
            let PartitionName { topic, number, .. } = &query.partition;
            let limit = query.limit;
            let first = query.offsets.start.max(log_start);
            let until = query.offsets.end.min(found.log_end);
            if first < until {
                partitions.add_partition_offset(
                    topic,
                    *number,
                    Offset::Offset(first.try_into().unwrap_or(i64::MAX)),
                )?;
                pending.insert(*number, PendingQuery { found, until, limit });
            }
        }
        if !pending.is_empty() {
            self.client.assign(&partitions)?;
            self.collect(pending, timeout)?;
            self.client.unassign()?;
        }
        Ok(all)
    }

    /// Returns the log start or log end offset of each queried partition, depending on `boundary`.
    fn offsets(&self, queries: &[&Query], boundary: Offset, timeout: Duration) -> KafkaResult<Vec<u64>> {
        let mut request = TopicPartitionList::new();
        for Query { partition, .. } in queries {
            request.add_partition_offset(&partition.topic, partition.number, boundary)?;
        }
        let response = self.client.offsets_for_times(request, timeout)?;
        let offset = |Query { partition, .. }: &&Query| {
            let element = response.find_partition(&partition.topic, partition.number);
            match element
                .map(|element| element.error().map(|()| element.offset()))
                .transpose()?
            {
                Some(Offset::Offset(offset)) => Ok(offset.unsigned_abs()),
                _ => Err(KafkaError::MetadataFetch(RDKafkaErrorCode::OffsetNotAvailable)),
            }
        };
        queries.iter().map(offset).collect()
    }

    fn collect(&self, mut pending: BTreeMap<i32, PendingQuery<'_>>, timeout: Duration) -> KafkaResult<()> {
        let mut bytes = 0;
        let mut deadline = Instant::now() + timeout;
        while !pending.is_empty() {
            let timed_out = KafkaError::MessageConsumption(RDKafkaErrorCode::OperationTimedOut);
            let wait = deadline.checked_duration_since(Instant::now()).ok_or(timed_out)?;
            let message = match self.client.poll(wait) {
                Some(Ok(message)) => message,
                // We reached the end of the partition, so the remaining offsets in the range hold no messages.
                Some(Err(KafkaError::PartitionEOF(number))) => {
                    if let Some(PendingQuery { found, until, .. }) = pending.remove(&number) {
                        found.end = until;
                    }
                    continue;
                }
                Some(Err(error)) if !error::is_routine(&error) => return Err(error),
                Some(Err(_)) | None => continue,
            };
            let Some(query) = pending.get_mut(&message.partition()) else {
                continue;
            };
            if query.push(&message, &mut bytes) {
                pending.remove(&message.partition());
            }
            deadline = Instant::now() + timeout;
        }
        Ok(())
    }

    /// Discards errors that occurred between reads, such as a closed connection, so that they do not fail the next
    /// read.
    pub(super) fn clear_errors(&self) {
        while self.client.poll(Duration::ZERO).is_some() {}
        self.client.context().reason.lock().take();
    }

    /// Returns librdkafka's description of the latest error. The error code alone can mislead: an authentication
    /// failure may surface as a timeout.
    pub(super) fn last_reason(&self) -> Option<String> {
        let reason = || self.client.context().reason.lock().take();
        reason().or_else(|| self.client.poll(Duration::ZERO).and_then(|_| reason()))
    }
}
