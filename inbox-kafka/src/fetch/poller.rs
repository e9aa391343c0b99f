//! [`Poller`] drives the consuming client on a background thread. It prefetches messages, commits offsets, and keeps
//! the group membership alive even while the application is not fetching.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult};

use super::client_stalls::ClientStallDetector;
use super::fault_monitor::{FaultMonitor, OwnedPartitions};
use super::member::MemberContext;
use super::offsets;
use super::prefetcher::{BUSY_WAIT, Prefetcher};
use super::state::{ConsumerState, Phase, warn_of_outage};
use crate::delivery::assignment::PartitionName;
use crate::delivery::commit::Commit;
use crate::delivery::partition::Partition;
use crate::error::{self, Failure};

/// Delay before retrying a failed offset commit.
const COMMIT_BACKOFF: Duration = Duration::from_millis(250);

/// Timeout for the polling thread's quick queries to Kafka: finding the group coordinator, and finding a partition's
/// oldest offset.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// We must stop consuming at a message that librdkafka cannot decode. Before stopping, we wait up to this long for the
/// application to finish the messages that precede it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a slow message can keep the memory of the acked messages in its block.
const COMPACTION_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Poller {
    client: BaseConsumer<MemberContext>,
    state: Arc<ConsumerState>,
    commit_interval: Duration,
    next_commit: NextCommit,
    compacted_at: Instant,
    prefetcher: Prefetcher,
    monitor: Weak<FaultMonitor>,
    /// The gaps that we have already asked Kafka about, to learn whether their messages were deleted. We remember them
    /// so that we do not ask again before every commit.
    known_gaps: OwnedPartitions,
}

/// Why the poller stopped using its client.
pub(crate) enum ClientExit {
    /// The broker was closed or dropped, or hit an unrecoverable error.
    Stopped(Result<()>),
    /// The client is unusable, but recreating it may help.
    ClientIsDead,
}

#[derive(Clone, Copy)]
enum NextCommit {
    /// Commit at this time, or sooner if something needs a commit. For example, a new partition normally delivers no
    /// messages before its first commit, and an outage ends only after a successful commit.
    By(Instant),
    NotBefore(Instant),
}

impl Poller {
    pub(crate) fn new(
        client: BaseConsumer<MemberContext>,
        monitor: Weak<FaultMonitor>,
        commit_interval: Duration,
    ) -> Self {
        Self {
            state: Arc::clone(&client.context().state),
            client,
            commit_interval,
            next_commit: NextCommit::By(Instant::now()),
            compacted_at: Instant::now(),
            prefetcher: Prefetcher::new(),
            monitor,
            known_gaps: OwnedPartitions::new(),
        }
    }

    /// Polls until the broker stops or the client dies, then sends a final commit. Dropping the client on return leaves
    /// the group, which can block for up to the session timeout.
    pub(crate) fn run(mut self, topics: &[String], stalls: &mut ClientStallDetector) -> ClientExit {
        let consumed = self.consume(topics, stalls);
        let last_commit = match self.state.phase() {
            Phase::Abandoned => Partition::running_commit,
            _ => Partition::final_commit,
        };
        // Forget all partitions now, so that nothing can be committed after this commit. While leaving the group,
        // librdkafka discards messages that we have not seen. A later commit could move past them and lose them.
        let mut assignment = self.state.assignment.lock();
        let commits = assignment.select(last_commit);
        assignment.revoke_all();
        drop(assignment);
        let committed = offsets::commit_revoked(&self.client, &self.state.assignment, &commits);
        consumed
            .err()
            .unwrap_or_else(|| ClientExit::Stopped(committed.map_err(error::from_commit)))
    }

    fn consume(&mut self, topics: &[String], stalls: &mut ClientStallDetector) -> Result<(), ClientExit> {
        if self.state.phase() == Phase::Running {
            let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
            let subscribed = self.client.subscribe(&topics);
            subscribed.map_err(|error| ClientExit::Stopped(Err(error::from_settings(error))))?;
            self.state.health.lock().restart_quiet_period(Instant::now());
        }
        while self.state.phase() == Phase::Running {
            self.prefetcher
                .read(&self.client)
                .or_else(|error| self.handle_error(&error))?;
            self.commit_and_notify();
            self.check_for_stalls(stalls)?;
        }
        offsets::skip_markers(&self.client, &self.state.assignment);
        Ok(())
    }

    /// Returns [`ClientExit::ClientIsDead`] if the client has silently stopped reading one of its partitions.
    fn check_for_stalls(&self, stalls: &mut ClientStallDetector) -> Result<(), ClientExit> {
        let now = Instant::now();
        if !self.prefetcher.has_drained() || !stalls.is_due(now) {
            return Ok(());
        }
        // During an outage, partitions are expected to make no progress, and the outage is already being reported.
        let is_working = self.state.health.lock().is_working();
        let mut unread = self.state.assignment.lock().select(Partition::lagging_offset);
        unread.retain(|(name, _)| is_working && !self.prefetcher.is_paused(name));
        let Some(PartitionName { topic, number, .. }) = stalls.check(now, unread) else {
            return Ok(());
        };
        let text = format!(
            "the Kafka client does not read {topic}/{number}, although messages wait there; the consumer replaces it, and \
             joins its group again"
        );
        let error = Error::new(ErrorKind::Unavailable, text);
        self.state.fail(Failure::Cause(error));
        Err(ClientExit::ClientIsDead)
    }

    fn commit_and_notify(&mut self) {
        if self.compacted_at.elapsed() >= COMPACTION_INTERVAL {
            (self.state.assignment.lock().partitions_mut()).for_each(Partition::compact);
            self.compacted_at = Instant::now();
        }
        self.commit_if_due();
        if self.any_partition(Partition::has_undelivered) {
            self.state.has_messages.notify_one();
        }
        let warning = self.state.health.lock().due_warning(Instant::now());
        if let Some(error) = warning {
            warn_of_outage(&error);
        }
    }

    fn commit_if_due(&mut self) {
        let now = Instant::now();
        let has_partitions = self.has_partitions();
        let needs_probe = self.state.health.lock().needs_probe(now, has_partitions);
        let is_awaited = |partition: &Partition| partition.needs_committed_offset() || partition.awaits_commit();
        let is_due = match self.next_commit {
            NextCommit::By(time) => time <= now || needs_probe || self.any_partition(is_awaited),
            NextCommit::NotBefore(time) => time <= now,
        };
        if !is_due {
            return;
        }
        let result = if needs_probe {
            self.probe_health()
        } else {
            self.commit()
        };
        self.next_commit = match result {
            Ok(()) => NextCommit::By(Instant::now() + self.commit_interval),
            Err(error) => {
                if error::is_permission_denied(&error) {
                    self.state.fail(Failure::Cause(error::from_commit(error)));
                } else if !error::is_routine(&error) {
                    self.state.fail(Failure::Symptom(error::from_commit(error)));
                }
                NextCommit::NotBefore(Instant::now() + COMMIT_BACKOFF)
            }
        };
    }

    /// Probes the consumer's health by committing every partition, even if its offset is unchanged. Unlike an empty
    /// fetch, a successful commit proves that we are still a group member with read access to the topics.
    fn probe_health(&mut self) -> KafkaResult<()> {
        offsets::find_coordinator(&self.client, PROBE_TIMEOUT)?;
        (self.state.assignment.lock().partitions_mut()).for_each(Partition::force_next_commit);
        self.commit()?;
        // The commit may have left out a new partition. If the group has no offset for it and we have read nothing, we
        // do not know yet which offset to commit. We have then not proven access to that partition, so the probe does
        // not count.
        if self.any_partition(|partition| !partition.is_committed()) {
            return Ok(());
        }
        let has_partitions = self.has_partitions();
        self.state
            .health
            .lock()
            .record_successful_probe(Instant::now(), has_partitions);
        Ok(())
    }

    fn commit(&mut self) -> KafkaResult<()> {
        offsets::load_committed_offsets(&self.client, &self.state.assignment)?;
        offsets::skip_markers(&self.client, &self.state.assignment);
        self.check_new_gaps();
        let mut commits = self.state.assignment.lock().select(Partition::running_commit);
        let result = self.commit_and_confirm(&commits);
        if !result.as_ref().is_err_and(error::is_topic_specific) {
            return result;
        }
        // librdkafka returns a single error for the whole commit. Retry topic by topic, so that one broken topic does
        // not block commits for the others.
        commits.sort_by(|(a, _), (b, _)| a.topic.cmp(&b.topic));
        let topics = commits.chunk_by(|(a, _), (b, _)| a.topic == b.topic);
        let results: Vec<_> = topics.map(|topic| self.commit_and_confirm(topic)).collect();
        results.into_iter().collect()
    }

    /// If the client has skipped offsets, asks Kafka whether it deleted the messages there. We need to know before
    /// committing, because the commit's metadata must not claim that deleted messages were acked.
    ///
    /// We ask only once per gap. Otherwise a partition without a leader would delay every commit.
    fn check_new_gaps(&mut self) {
        let gaps = self
            .state
            .assignment
            .lock()
            .select(|partition| partition.gap().map(Some));
        let new: OwnedPartitions = gaps
            .iter()
            .filter(|gap| !self.known_gaps.contains(gap))
            .cloned()
            .collect();
        self.known_gaps = gaps;
        if let Some(monitor) = self.monitor.upgrade() {
            // Ignore a failure. The monitor's own thread makes the same call periodically, and reports any error.
            monitor.skip_deleted_messages(&new, PROBE_TIMEOUT).ok();
        }
    }

    fn commit_and_confirm(&self, commits: &[(PartitionName, Commit)]) -> KafkaResult<()> {
        offsets::commit(&self.client, commits)?;
        for (name, commit) in commits {
            if let Some(partition) = self.state.assignment.lock().by_name(&name.topic, name.number) {
                partition.confirm(*commit);
            }
        }
        Ok(())
    }

    /// Handles an error from the client. Routine errors are only logged, and others start an outage. Returns `Err` if
    /// the client must be recreated or the broker must stop.
    fn handle_error(&mut self, error: &KafkaError) -> Result<(), ClientExit> {
        let reason = self.client.context().reason.lock().take();
        let fatal = self.client.client().fatal_error();
        // The client must be recreated after a fatal error. The same goes if it was denied access to a partition's
        // committed offset, because librdkafka then never starts fetching that partition.
        let is_dead = fatal.is_some() || (error::is_permission_denied(error) && self.cannot_read_offsets());
        let (error, reason) = match fatal {
            Some((code, reason)) => (KafkaError::MessageConsumptionFatal(code), reason),
            None => (error.clone(), reason.unwrap_or_else(|| error.to_string())),
        };
        if error::is_routine(&error) && !is_dead {
            tracing::debug!(target: "librdkafka", "{reason}");
            return Ok(());
        }
        match error::from_consumer(&error, &reason) {
            Failure::Cause(error) if error.kind() == ErrorKind::Broker => {
                if !is_dead {
                    self.drain_received(&error);
                }
                return Err(ClientExit::Stopped(Err(error)));
            }
            failure => self.state.fail(failure),
        }
        if is_dead { Err(ClientExit::ClientIsDead) } else { Ok(()) }
    }

    fn cannot_read_offsets(&self) -> bool {
        offsets::load_committed_offsets(&self.client, &self.state.assignment).is_err()
    }

    /// Waits for the application to finish the messages that we have already received. Called before we stop at a
    /// message that librdkafka cannot decode.
    ///
    /// The committed offset then points exactly at the bad message. If it pointed earlier, an operator who moves the
    /// offset past the bad message would also skip good ones.
    fn drain_received(&mut self, cause: &Error) {
        let waiting = Error::new(ErrorKind::Unavailable, cause.to_string());
        self.state.fail(Failure::Cause(waiting));
        let began = Instant::now();
        while self.any_partition(|partition| !partition.is_finished())
            && began.elapsed() < FINISH_TIMEOUT
            && self.state.keeps_running_for(BUSY_WAIT)
        {
            self.state.health.lock().restart_quiet_period(Instant::now());
            self.commit_and_notify();
        }
    }

    fn has_partitions(&self) -> bool {
        self.any_partition(|_| true)
    }

    fn any_partition(&self, condition: impl Fn(&Partition) -> bool) -> bool {
        self.state.assignment.lock().partitions().any(condition)
    }
}
