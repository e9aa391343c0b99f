//! [`Poller`]: the thread that owns the client. It reads ahead, commits, and stays in the group while nobody fetches.

use std::mem;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use inbox_core::Result;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::{Message as _, TopicPartitionList};

use crate::assignment::PartitionName;
use crate::context::Member;
use crate::partition::{Checkpoint, Partition};
use crate::received::Received;
use crate::shared::{Phase, Shared};
use crate::{error, offsets};

/// How long the thread waits for Kafka before it looks for other work.
const IDLE_WAIT: Duration = Duration::from_millis(50);

/// The same while messages are buffered, because a fetch can make room or call for a commit at any time.
const BUSY_WAIT: Duration = Duration::from_millis(10);

/// How long the buffer may be full before partitions are paused. A pause discards what the client has prefetched.
const PATIENCE: Duration = Duration::from_millis(500);

/// The time between a failed commit and the next one.
const COMMIT_BACKOFF: Duration = Duration::from_millis(250);

/// How long the thread waits for a sign that an outage has ended.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many messages are read before a waiting fetch is woken.
const CHUNK: usize = 500;

pub(crate) struct Poller {
    client: BaseConsumer<Member>,
    shared: Arc<Shared>,
    commit_interval: Duration,
    next_commit: NextCommit,
    had_room_at: Instant,
    /// Includes revoked partitions, because the client keeps them paused when they come back.
    paused: TopicPartitionList,
}

#[derive(Clone, Copy)]
enum NextCommit {
    /// Or earlier, if a message waits for it.
    By(Instant),
    NotBefore(Instant),
}

impl Poller {
    pub(crate) fn new(client: BaseConsumer<Member>, commit_interval: Duration) -> Self {
        Self {
            shared: Arc::clone(&client.context().shared),
            client,
            commit_interval,
            next_commit: NextCommit::By(Instant::now()),
            had_room_at: Instant::now(),
            paused: TopicPartitionList::new(),
        }
    }

    /// Runs until the broker is closed or dropped, or an error is not retryable. Then it leaves the group by dropping
    /// the client, which can block for as long as the group's session lasts.
    pub(crate) fn run(mut self, topics: &[String]) -> Result<()> {
        self.shared.block_while_unused();
        let consumed = self.consume(topics);
        let checkpoint = match self.shared.phase() {
            Phase::Abandoned => Partition::checkpoint,
            _ => Partition::parting_checkpoint,
        };
        // The client discards messages while it leaves, so nothing may be committed after this.
        let assignment = mem::take(&mut *self.shared.assignment.lock());
        let committed = offsets::commit(&self.client, &assignment.select(checkpoint));
        consumed.and(committed.map_err(error::of_commit))
    }

    fn consume(&mut self, topics: &[String]) -> Result<()> {
        if self.shared.phase() == Phase::Running {
            let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
            self.client.subscribe(&topics).map_err(error::of_settings)?;
        }
        while self.shared.phase() == Phase::Running {
            self.read().or_else(|error| self.report(&error))?;
            self.commit_if_due();
            if self.any_partition(Partition::has_fresh) {
                self.shared.has_messages.notify_one();
            }
        }
        offsets::skip_markers(&self.client, &self.shared.assignment);
        Ok(())
    }

    /// Moves messages from the client to their partitions, and runs the client's callbacks.
    fn read(&mut self) -> KafkaResult<()> {
        if self.paused.count() > 0 && self.shared.assignment.lock().is_running_low() {
            self.client.resume(&self.paused)?;
            self.paused = TopicPartitionList::new();
        }
        let mut room = self.shared.assignment.lock().room();
        let is_full = room == 0;
        if !is_full {
            self.had_room_at = Instant::now();
        } else if self.had_room_at.elapsed() < PATIENCE {
            sleep(BUSY_WAIT);
            return Ok(());
        }

        let mut wait = if self.any_partition(Partition::has_fresh) {
            BUSY_WAIT
        } else {
            IDLE_WAIT
        };
        for _ in 0..CHUNK {
            let Some(message) = self.client.poll(mem::take(&mut wait)).transpose()? else {
                break;
            };
            let (topic, number) = (message.topic(), message.partition());
            let received = Received::new(&message);
            room = room.saturating_sub(received.memory());
            if let Some(partition) = self.shared.assignment.lock().named(topic, number) {
                partition.receive(message.offset(), received);
            }
            // Only a member that polls stays in the group. So take one more message of each partition, and pause it.
            // The others follow a paused one, or they would keep the buffer so full that it never resumes.
            if is_full || self.paused.count() > 0 {
                let mut partition = TopicPartitionList::new();
                partition.add_partition(topic, number);
                self.client.pause(&partition)?;
                self.paused.add_partition(topic, number);
            }
            if room == 0 {
                break;
            }
        }
        Ok(())
    }

    fn commit_if_due(&mut self) {
        let is_due = match self.next_commit {
            NextCommit::By(time) => time <= Instant::now() || self.any_partition(Partition::awaits_commit),
            NextCommit::NotBefore(time) => time <= Instant::now(),
        };
        if !is_due {
            return;
        }
        self.next_commit = match self.commit().and_then(|()| self.end_outage()) {
            Ok(()) => NextCommit::By(Instant::now() + self.commit_interval),
            Err(error) => {
                if !error::is_routine(&error) {
                    tracing::warn!(%error, "cannot commit offsets to Kafka; trying again");
                    self.shared.outage.lock().get_or_insert(error::of_commit(error));
                }
                NextCommit::NotBefore(Instant::now() + COMMIT_BACKOFF)
            }
        };
    }

    fn commit(&self) -> KafkaResult<()> {
        let assignment = &self.shared.assignment;
        offsets::read_notes(&self.client, assignment)?;
        offsets::skip_markers(&self.client, assignment);
        let mut checkpoints = assignment.lock().select(Partition::checkpoint);
        let result = self.commit_and_confirm(&checkpoints);
        if !result.as_ref().is_err_and(error::concerns_one_topic) {
            return result;
        }
        // The client reports one error for all partitions, and the other topics must not wait for this one.
        checkpoints.sort_by(|(a, _), (b, _)| a.topic.cmp(&b.topic));
        let topics = checkpoints.chunk_by(|(a, _), (b, _)| a.topic == b.topic);
        let results: Vec<_> = topics.map(|topic| self.commit_and_confirm(topic)).collect();
        results.into_iter().collect()
    }

    fn commit_and_confirm(&self, checkpoints: &[(PartitionName, Checkpoint)]) -> KafkaResult<()> {
        offsets::commit(&self.client, checkpoints)?;
        for (name, checkpoint) in checkpoints {
            if let Some(partition) = self.shared.assignment.lock().named(&name.topic, name.number) {
                partition.confirm(*checkpoint);
            }
        }
        Ok(())
    }

    /// Ends an outage if Kafka answers. The client does not report that, and there may have been nothing to commit.
    fn end_outage(&self) -> KafkaResult<()> {
        if self.shared.outage.lock().is_some() {
            self.client.fetch_metadata(Some("__consumer_offsets"), PROBE_TIMEOUT)?;
            *self.shared.outage.lock() = None;
        }
        Ok(())
    }

    /// Passes a retryable error on to a fetch, and returns any other.
    fn report(&self, error: &KafkaError) -> Result<()> {
        let member = self.client.context();
        let reason = member.reason.lock().take().unwrap_or_else(|| error.to_string());
        if error::is_routine(error) {
            tracing::debug!(target: "librdkafka", "{reason}");
            return Ok(());
        }
        let slot = if error::is_outage(error) {
            &self.shared.outage
        } else {
            &self.shared.trouble
        };
        let error = error::of_consumer(error, &reason, member.has_joined());
        if !error.is_retryable() {
            return Err(error);
        }
        // A fetch returns the error only if it has no messages, and other topics may always have some.
        tracing::warn!("{error}");
        *slot.lock() = Some(error);
        Ok(())
    }

    fn any_partition(&self, condition: impl Fn(&Partition) -> bool) -> bool {
        self.shared.assignment.lock().partitions().any(condition)
    }
}
