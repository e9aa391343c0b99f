//! [`Prefetcher`] moves messages from librdkafka into our per-partition buffers, without letting a lagging partition
//! delay the others.
//!
//! librdkafka puts the messages of all partitions in a single queue. A fast consumer drains that queue quickly, so the
//! prefetcher simply waits whenever our buffer is full. A slow consumer would need minutes to reach a message at the
//! back. In that case the prefetcher keeps reading, and pauses each partition that has filled its fair share of the
//! buffer. Pausing a partition purges its messages from librdkafka's queue.
//!
//! One librdkafka queue per partition would avoid pausing, but memory use would grow with the number of partitions.

use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::message::BorrowedMessage;
use rdkafka::{Message as _, TopicPartitionList};

use super::member::MemberContext;
use super::state::ConsumerState;
use crate::delivery::assignment::{PartitionName, Tenure};
use crate::delivery::partition::Partition;
use crate::message::block::Block;

/// Poll timeout while no new messages are buffered.
const IDLE_WAIT: Duration = Duration::from_millis(50);

/// Poll timeout while the buffer holds undelivered messages.
///
/// The application may take those messages at any moment. This thread must then refill the buffer or commit promptly,
/// so the timeout is shorter than [`IDLE_WAIT`].
pub(crate) const BUSY_WAIT: Duration = Duration::from_millis(10);

/// The application counts as slow if it takes longer than this to drain half of a full buffer. We pause partitions only
/// for a slow application.
///
/// A paused partition needs some time to return messages after we resume it. A slow application does not run out of
/// messages meanwhile, because the other half of the buffer lasts long enough.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// Delay between resuming one paused partition and the next.
///
/// When we resume a partition, librdkafka may download far more than fits in our buffer. We then pause the partition
/// again, which discards the excess. The delay limits this wasted traffic.
const RESUME_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of messages to read from librdkafka before waking a waiting fetch.
const MAX_MESSAGES_PER_READ: usize = 500;

pub(crate) struct Prefetcher {
    /// When the buffer filled up. Reset to `None` once the buffer runs low.
    filled_at: Option<Instant>,
    /// Paused partitions, longest paused first. Revoked partitions stay in the list, because librdkafka keeps them
    /// paused if they are assigned to us again.
    paused: VecDeque<(String, i32)>,
    resumed_at: Instant,
    /// Whether the last read emptied librdkafka's queue.
    has_drained: bool,
}

/// Consecutive messages from one partition, collected so that they can be buffered with a single lock acquisition.
struct PartitionBatch {
    block: Block,
    /// `None` if the partition is not assigned.
    tenure: Option<Tenure>,
    /// The unused part of this partition's [fair share](crate::delivery::assignment::Assignment::fair_share) of the
    /// buffer, in bytes.
    remaining_share: usize,
}

impl PartitionBatch {
    fn begin(state: &ConsumerState, first: &BorrowedMessage<'_>) -> Self {
        let topic = first.topic();
        let number = first.partition();
        let mut assignment = state.assignment.lock();
        let buffered = assignment
            .by_name(topic, number)
            .map_or(0, |partition| partition.buffered_bytes());
        Self {
            block: Block::new(topic, number),
            tenure: assignment.tenure(topic, number),
            remaining_share: assignment.fair_share().saturating_sub(buffered),
        }
    }

    fn end(mut self, state: &ConsumerState) {
        self.block.trim();
        let mut assignment = state.assignment.lock();
        if let Some(partition) = self.tenure.and_then(|tenure| assignment.by_tenure(tenure)) {
            partition.receive(self.block);
        }
    }
}

impl Prefetcher {
    pub(crate) fn new() -> Self {
        Self {
            filled_at: None,
            paused: VecDeque::new(),
            resumed_at: Instant::now(),
            has_drained: false,
        }
    }

    /// Polls the client, which also runs its callbacks, and adds the messages to their partitions' buffers. Messages
    /// that were polled before an error are buffered too.
    pub(crate) fn read(&mut self, client: &BaseConsumer<MemberContext>) -> KafkaResult<()> {
        let state = &client.context().state;
        self.has_drained = false;
        self.resume(client)?;

        let mut assignment = state.assignment.lock();
        let free_bytes = assignment.free_bytes();
        if assignment.is_running_low() {
            self.filled_at = None;
        } else if free_bytes == 0 {
            self.filled_at.get_or_insert_with(Instant::now);
        }
        if self.filled_at.is_some_and(|time| time.elapsed() < SLOW_AFTER) {
            state.is_running_low.wait_for(&mut assignment, BUSY_WAIT);
            return Ok(());
        }
        let is_busy = assignment.partitions().any(Partition::has_undelivered);
        drop(assignment);

        let mut batch = None;
        let wait = if is_busy { BUSY_WAIT } else { IDLE_WAIT };
        let result = self.poll(client, &mut batch, free_bytes, wait);
        if let Some(batch) = batch {
            batch.end(state);
        }
        result
    }

    pub(crate) const fn has_drained(&self) -> bool {
        self.has_drained
    }

    pub(crate) fn is_paused(&self, name: &PartitionName) -> bool {
        (self.paused.iter()).any(|(topic, number)| *number == name.number && *topic == name.topic)
    }

    fn poll(
        &mut self,
        client: &BaseConsumer<MemberContext>,
        last: &mut Option<PartitionBatch>,
        mut free_bytes: usize,
        mut wait: Duration,
    ) -> KafkaResult<()> {
        let state = &client.context().state;
        let is_slow = self.filled_at.is_some();
        for _ in 0..MAX_MESSAGES_PER_READ {
            let Some(message) = client.poll(mem::take(&mut wait)).transpose()? else {
                self.has_drained = true;
                break;
            };
            if let Some(batch) = last.take_if(|batch| !batch.block.accepts(&message)) {
                batch.end(state);
            }
            let batch = last.get_or_insert_with(|| PartitionBatch::begin(state, &message));
            let memory = batch.block.push(&message).memory();
            free_bytes = free_bytes.saturating_sub(memory);
            batch.remaining_share = batch.remaining_share.saturating_sub(memory);
            if free_bytes == 0 && !is_slow {
                self.filled_at = Some(Instant::now());
                break;
            }
            // The buffer is full and this partition has used up its share, so pause the partition. We cannot simply
            // stop polling, even if the application takes no messages at all, because we would be evicted from the
            // group.
            if free_bytes == 0 && batch.remaining_share == 0 {
                let name = (batch.block.topic.clone(), batch.block.partition);
                client.pause(&list([&name]))?;
                self.paused.push_back(name);
            }
        }
        Ok(())
    }

    /// Resumes the longest-paused partition that has buffer space again. If the buffer has space and no message in it
    /// is waiting for its first delivery, resumes all paused partitions.
    fn resume(&mut self, client: &BaseConsumer<MemberContext>) -> KafkaResult<()> {
        if self.paused.is_empty() {
            return Ok(());
        }
        let mut assignment = client.context().state.assignment.lock();
        let due = if assignment.is_exhausted() {
            Some(0..self.paused.len())
        } else if self.resumed_at.elapsed() >= RESUME_INTERVAL {
            let is_low = assignment.is_running_low();
            let half_share = assignment.fair_share() / 2;
            let next = self.paused.iter().position(|(topic, number)| {
                let partition = assignment.by_name(topic, *number);
                is_low || partition.is_none_or(|partition| partition.buffered_bytes() <= half_share)
            });
            next.map(|next| next..next + 1)
        } else {
            None
        };
        drop(assignment);
        if let Some(due) = due {
            client.resume(&list(self.paused.range(due.clone())))?;
            self.paused.drain(due);
            self.resumed_at = Instant::now();
        }
        Ok(())
    }
}

fn list<'a>(partitions: impl IntoIterator<Item = &'a (String, i32)>) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    for (topic, number) in partitions {
        list.add_partition(topic, *number);
    }
    list
}
