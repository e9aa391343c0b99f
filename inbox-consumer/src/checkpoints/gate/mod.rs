//! The [`ReplayGate`] sits between the broker and the workers. It holds a delivery back if the message may have been
//! processed before, or if messages that the database has lost must be reprocessed first.
//!
//! A held delivery waits for the [checkpointer](crate::checkpoints::checkpointer) to decide whether to skip it. The
//! checkpointer must read the broker's and the database's state **after** the delivery arrived. Older state could
//! predate a database restore or a recreated topic, and make us skip a message that has to run.
//!
//! Later deliveries from the same partition wait too, but other partitions carry on.

mod partition_gates;
mod replay;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use inbox_core::Result;
use inbox_core::operators::Anchor;
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub(crate) use self::partition_gates::CheckpointerEvent;
pub(super) use self::partition_gates::{PartitionGates, ReplayCheck, ReplayCheckBatch, ReplayDecisions};
pub(super) use self::replay::{HeldDeliveries, ReplayTracker};
use crate::broker::{Log, LogPosition};
use crate::engine::job::Job;
use crate::engine::scheduler::Load;
use crate::engine::source::gate::{Gate, GateEvent};

/// The maximum number of messages per fetch while the broker is replaying finished messages. Every batch must be
/// checked against the broker's log and the database before we skip it, so large batches are cheaper.
const MAX_REPLAY_FETCH: usize = 5_000;

pub(crate) struct ReplayGate {
    /// One entry per shard (database). `None` if no task maintains checkpoints for the shard, so its deliveries go
    /// straight to the workers.
    shards: Vec<Option<ShardGate>>,
    events: mpsc::UnboundedReceiver<(usize, CheckpointerEvent)>,
    /// The number and size of all deliveries that we are holding back from the workers, across shards and partitions.
    held: Load,
}

struct ShardGate {
    partitions: Arc<Mutex<PartitionGates>>,
    checks: mpsc::UnboundedSender<ReplayCheckBatch>,
    is_ready: bool,
    /// The deliveries that are waiting to be either skipped or passed to the workers, by partition. A partition with
    /// none waiting has no entry.
    queues: BTreeMap<Arc<str>, Queue>,
    /// For each partition where the broker is replaying finished messages, how many more deliveries we expect to skip.
    replays: BTreeMap<Arc<str>, usize>,
}

#[derive(Default)]
struct Queue {
    /// How many deliveries at the front of the queue we have asked the checkpointer task about. It has yet to tell us
    /// which of them to skip.
    submitted: usize,
    deliveries: VecDeque<Arrival>,
}

struct Arrival {
    position: LogPosition,
    job: Job,
    /// See [`ReplayCheck::was_covered`].
    was_covered: bool,
}

impl ReplayGate {
    pub(super) fn new(events: mpsc::UnboundedReceiver<(usize, CheckpointerEvent)>) -> Self {
        Self {
            shards: Vec::new(),
            events,
            held: Load::default(),
        }
    }

    pub(super) fn add_ungated_shard(&mut self) {
        self.shards.push(None);
    }

    /// Adds a shard (database) that has a [checkpointer](crate::checkpoints::checkpointer). Returns two handles for
    /// that task:
    ///
    /// - the shared state that says which deliveries may go straight to the workers;
    /// - the channel on which we ask whether to skip each of the other deliveries.
    pub(super) fn add_shard(
        &mut self,
        log: Option<Arc<dyn Log>>,
    ) -> (Arc<Mutex<PartitionGates>>, mpsc::UnboundedReceiver<ReplayCheckBatch>) {
        let partitions = Arc::new(Mutex::new(PartitionGates::new(log)));
        let (checks, check_rx) = mpsc::unbounded_channel();
        self.shards.push(Some(ShardGate {
            partitions: Arc::clone(&partitions),
            checks,
            is_ready: false,
            queues: BTreeMap::new(),
            replays: BTreeMap::new(),
        }));
        (partitions, check_rx)
    }

    fn receive(&mut self, shard: usize, event: CheckpointerEvent) -> Result<GateEvent> {
        match event {
            CheckpointerEvent::Ready => {
                if let Some(shard) = &mut self.shards[shard] {
                    shard.is_ready = true;
                }
                Ok(GateEvent::Ready)
            }
            CheckpointerEvent::Decisions(partition, decisions) => {
                let skipped_before = |index| decisions.skipped.partition_point(|skipped| *skipped < index);
                let in_passed = |&(index, reread)| (index - skipped_before(index), reread);
                let in_doubt = decisions.in_doubt.iter().map(in_passed).collect();
                let mut passed = Vec::new();
                let skipped = self.apply_decisions(shard, partition, &decisions, &mut passed);
                Ok(GateEvent::Released {
                    passed,
                    skipped,
                    in_doubt,
                })
            }
            CheckpointerEvent::LostMessages(messages) => Ok(GateEvent::Lost(messages)),
            CheckpointerEvent::Fatal(error) => Err(error),
        }
    }

    fn is_waiting(&self, partition: &str) -> bool {
        self.shards
            .iter()
            .flatten()
            .any(|shard| shard.queues.contains_key(partition))
    }

    fn admit_or_hold(&mut self, arrival: Arrival, passed: &mut Vec<Job>) {
        match &mut self.shards[arrival.job.shard] {
            Some(shard) if !shard.try_admit(&arrival) => {
                self.held += Load::of(&arrival.job);
                shard.hold(arrival);
            }
            _ => passed.push(arrival.job),
        }
    }

    fn submit_checks(&mut self) {
        for shard in self.shards.iter_mut().flatten() {
            shard
                .queues
                .values_mut()
                .for_each(|queue| queue.submit_checks(&shard.checks));
        }
    }

    /// Releases a partition's waiting deliveries, now that the checkpointer task has decided which of them to skip.
    /// Returns those to skip, and appends those that go to the workers to `passed`.
    fn apply_decisions(
        &mut self,
        shard: usize,
        partition: Arc<str>,
        decisions: &ReplayDecisions,
        passed: &mut Vec<Job>,
    ) -> Vec<Job> {
        let mut skipped = Vec::new();
        let Some(shard) = &mut self.shards[shard] else {
            return skipped;
        };
        let Some(Queue {
            submitted,
            mut deliveries,
        }) = shard.queues.remove(&partition)
        else {
            return skipped;
        };
        self.held -= deliveries.iter().map(|arrival| Load::of(&arrival.job)).sum();
        for (index, Arrival { position, job, .. }) in deliveries.drain(..submitted).enumerate() {
            // Record skipped positions too, because we also ack them. Suppose that we skip offset 100, and a database
            // failover then loses the commit of that message. Without this entry, the checkpointer would assume that
            // offset 100 was processed after the failover. It would trust our ack and mark the lost message as
            // finished.
            shard.partitions.lock().record_admitted(&partition, position.position);
            if decisions.skipped.get(skipped.len()) == Some(&index) {
                skipped.push(job);
            } else {
                passed.push(job);
            }
        }
        let expected_skips = usize::try_from(decisions.expected_skips).unwrap_or(usize::MAX);
        let expected_skips = expected_skips
            .saturating_sub(deliveries.len())
            .min(2 * MAX_REPLAY_FETCH);
        shard.replays.insert(partition, expected_skips);
        shard.replays.retain(|_, expected_skips| *expected_skips > 0);
        for arrival in deliveries {
            self.admit_or_hold(arrival, passed);
        }
        self.submit_checks();
        skipped
    }
}

impl Gate for ReplayGate {
    fn is_ready(&self, shard: usize) -> bool {
        self.shards[shard].as_ref().is_none_or(|shard| shard.is_ready)
    }

    fn tracks_outcomes(&self) -> bool {
        self.shards
            .iter()
            .flatten()
            .any(|shard| shard.partitions.lock().is_on())
    }

    /// Returns how much the deliveries that we are holding back from the workers count against the prefetch limit.
    ///
    /// The limit caps both messages and bytes. One blocked partition could use up the message limit and stop us from
    /// fetching for the others. While any partition can still make progress, we therefore report only the held bytes.
    /// That exemption ends once we hold `MAX_REPLAY_FETCH` messages.
    fn load(&self) -> Load {
        let has_open_partition = |shard: &ShardGate| shard.partitions.lock().has_open(|name| !self.is_waiting(name));
        if (1..MAX_REPLAY_FETCH).contains(&self.held.messages) && self.shards.iter().flatten().any(has_open_partition) {
            return Load {
                messages: 0,
                ..self.held
            };
        }
        self.held
    }

    /// Returns how many messages the next fetch may request even if that exceeds the prefetch's message limit, because
    /// we expect to skip them as already finished. The byte limit still applies.
    fn replay_capacity(&self) -> usize {
        // Allow one full batch to be waiting, so that we can fetch the next batch while deciding what to skip in that
        // one.
        if self.held.messages > MAX_REPLAY_FETCH {
            return 0;
        }
        let expected = self
            .shards
            .iter()
            .flatten()
            .map(|shard| shard.replays.values().sum::<usize>());
        expected.max().unwrap_or(0).min(MAX_REPLAY_FETCH)
    }

    fn admit(&mut self, deliveries: Vec<(Option<LogPosition>, Job)>) -> Vec<Job> {
        let mut passed = Vec::with_capacity(deliveries.len());
        for (position, job) in deliveries {
            let Some(position) = position else {
                passed.push(job);
                continue;
            };
            for shard in self.shards.iter_mut().flatten() {
                shard.count_replayed(&position);
            }
            let covers = |shard: &ShardGate| shard.partitions.lock().covers(&position, job.message());
            let was_covered = self.shards[job.shard].as_ref().is_some_and(covers);
            let arrival = Arrival {
                position,
                job,
                was_covered,
            };
            self.admit_or_hold(arrival, &mut passed);
        }
        self.submit_checks();
        passed
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<GateEvent>>> {
        let event = ready!(self.events.poll_recv(context));
        Poll::Ready(event.map(|(shard, event)| self.receive(shard, event)))
    }
}

impl ShardGate {
    fn try_admit(&self, arrival: &Arrival) -> bool {
        let must_wait = arrival.was_covered || self.queues.contains_key(&arrival.position.partition);
        !must_wait && (self.partitions.lock()).try_admit(&arrival.position, arrival.job.message())
    }

    fn hold(&mut self, arrival: Arrival) {
        let partition = Arc::clone(&arrival.position.partition);
        self.queues.entry(partition).or_default().deliveries.push_back(arrival);
    }

    fn count_replayed(&mut self, LogPosition { partition, .. }: &LogPosition) {
        match self.replays.get_mut(partition) {
            Some(expected_skips @ 2..) => *expected_skips -= 1,
            Some(_) => drop(self.replays.remove(partition)),
            None => {}
        }
    }
}

impl Queue {
    /// Asks the checkpointer task which of the queued deliveries to skip. Does nothing while an earlier request is
    /// unanswered.
    fn submit_checks(&mut self, sender: &mpsc::UnboundedSender<ReplayCheckBatch>) {
        let Some(first) = self.deliveries.front().filter(|_| self.submitted == 0) else {
            return;
        };
        let check = |arrival: &Arrival| ReplayCheck {
            was_covered: arrival.was_covered,
            anchor: Anchor::new(arrival.position.position, arrival.job.message()),
            subject: arrival.job.message().subject.clone(),
            published_at: arrival.job.message().published_at,
        };
        let partition = &first.position.partition;
        // Ignore a failed send. The checkpointer task keeps its receiver until the consumer shuts down, and by then
        // nobody needs the answer.
        let _ = sender.send((Arc::clone(partition), self.deliveries.iter().map(check).collect()));
        self.submitted = self.deliveries.len();
    }
}
