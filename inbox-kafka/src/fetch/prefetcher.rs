//! [`Prefetcher`]: moves messages from the client to their partitions, so that one partition's lag does not hold up the
//! others.
//!
//! The client keeps what it has fetched from all partitions in one queue. A fast consumer soon gets through that queue,
//! so the intake just waits whenever the buffer is full. A slow one would need minutes. So then the intake continues to
//! read, and pauses each partition that has its share of the buffer, which removes that partition's messages from the
//! queue.
//!
//! A queue for each partition would need no pauses, but its memory would grow with the number of partitions.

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
use crate::message::received::{BlockAllocator, Received};

/// How long the thread waits for Kafka before it looks for other work.
const IDLE_WAIT: Duration = Duration::from_millis(50);

/// How long it waits while messages are buffered. That is shorter, because a fetch can make room or call for a commit
/// at any time.
pub(crate) const BUSY_WAIT: Duration = Duration::from_millis(10);

/// A consumer is slow if it needs longer than this for half of the buffer. That half then also lasts until a resumed
/// partition delivers again.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// The time between resuming one partition and the next. Each may fetch much more than it has room for, which its next
/// pause discards.
const RESUME_INTERVAL: Duration = Duration::from_millis(250);

/// How many messages are read before a waiting fetch is woken.
const MAX_MESSAGES_PER_READ: usize = 500;

pub(crate) struct Prefetcher {
    /// When the buffer became full, unless it has run low since.
    filled_at: Option<Instant>,
    /// The paused partitions, the oldest pause first. Includes revoked partitions, because the client keeps them paused
    /// when they come back.
    paused: VecDeque<(String, i32)>,
    resumed_at: Instant,
    blocks: BlockAllocator,
    /// Whether the last read has emptied the client's queue.
    has_drained: bool,
}

/// Messages that the client has returned in a row from one partition. They are passed on together, under one lock.
struct PartitionBatch {
    topic: String,
    number: i32,
    /// `None` if the partition is not assigned.
    tenure: Option<Tenure>,
    /// How many more bytes the partition may buffer, even if the buffer is full.
    remaining_share: usize,
    messages: Vec<(i64, Received)>,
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
            topic: topic.into(),
            number,
            tenure: assignment.tenure(topic, number),
            remaining_share: assignment.fair_share().saturating_sub(buffered),
            messages: Vec::new(),
        }
    }

    fn end(self, state: &ConsumerState) {
        let mut assignment = state.assignment.lock();
        if let Some(partition) = self.tenure.and_then(|tenure| assignment.by_tenure(tenure)) {
            for (offset, received) in self.messages {
                partition.receive(offset, received);
            }
        }
    }
}

impl Prefetcher {
    pub(crate) fn new() -> Self {
        Self {
            filled_at: None,
            paused: VecDeque::new(),
            resumed_at: Instant::now(),
            blocks: BlockAllocator::default(),
            has_drained: false,
        }
    }

    /// Reads some messages, and runs the client's callbacks. Afterwards, even after an error, the assignment has each
    /// message that the client has returned.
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
            if let Some(batch) =
                last.take_if(|batch| batch.number != message.partition() || batch.topic != message.topic())
            {
                batch.end(state);
            }
            let batch = last.get_or_insert_with(|| PartitionBatch::begin(state, &message));
            let received = Received::new(&message, &mut self.blocks);
            free_bytes = free_bytes.saturating_sub(received.memory());
            batch.remaining_share = batch.remaining_share.saturating_sub(received.memory());
            batch.messages.push((message.offset(), received));
            if free_bytes == 0 && !is_slow {
                self.filled_at = Some(Instant::now());
                break;
            }
            // Only a member that polls stays in the group, so a consumer that fetches nothing also gets here.
            if free_bytes == 0 && batch.remaining_share == 0 {
                let name = (batch.topic.clone(), batch.number);
                client.pause(&list([&name]))?;
                self.paused.push_back(name);
            }
        }
        Ok(())
    }

    /// Resumes the partition that has waited longest for room, or all if the consumer has run out of messages.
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
