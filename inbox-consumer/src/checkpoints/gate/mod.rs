//! The [`ReplayGate`] sits between the broker and the workers. It holds a delivery back if the delivery may be a
//! replay, or if messages that the database has lost must be reprocessed first.
//!
//! A held delivery waits until the checkpointer has polled the broker and the database **after** the delivery arrived.
//! An earlier poll could miss a restore or a replaced log. Only later deliveries of the same partition wait behind a
//! held one.

mod partition_gates;
mod replay;
mod stale;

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
pub(super) use self::stale::anchors_ahead;
use crate::broker::{Log, LogPosition};
use crate::engine::job::Job;
use crate::engine::scheduler::Load;
use crate::engine::source::gate::{Gate, GateEvent};

/// The maximum number of messages per fetch during a replay. Large fetches pay off because each one costs a check of
/// the log and the database.
const MAX_REPLAY_FETCH: usize = 5_000;

pub(crate) struct ReplayGate {
    /// Indexed by shard. `None` for a shard without a checkpointer, whose deliveries are never held.
    shards: Vec<Option<ShardGate>>,
    events: mpsc::UnboundedReceiver<(usize, CheckpointerEvent)>,
    /// The number and size of the deliveries held across all shards and partitions.
    held: Load,
}

struct ShardGate {
    partitions: Arc<Mutex<PartitionGates>>,
    checks: mpsc::UnboundedSender<ReplayCheckBatch>,
    is_ready: bool,
    /// The held deliveries, by partition. A partition that has none has no entry.
    queues: BTreeMap<Arc<str>, Queue>,
    /// For the partitions in a replay, how many of their next deliveries are expected to be skipped.
    replays: BTreeMap<Arc<str>, usize>,
}

struct Queue {
    /// How many deliveries at the front of the queue have been sent to the checkpointer and await its decision.
    submitted: usize,
    deliveries: VecDeque<(LogPosition, Job)>,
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

    /// Adds a gated shard. Returns what its checkpointer needs: the shared admission state, and the receiver for replay
    /// checks.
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
                self.set_ready(shard);
                Ok(GateEvent::Ready)
            }
            CheckpointerEvent::Decisions(partition, decisions) => {
                let mut passed = Vec::new();
                let skipped = self.apply_decisions(shard, partition, &decisions, &mut passed);
                Ok(GateEvent::Released { passed, skipped })
            }
            CheckpointerEvent::LostMessages(messages) => Ok(GateEvent::Lost(messages)),
            CheckpointerEvent::Fatal(error) => Err(error),
        }
    }

    fn set_ready(&mut self, shard: usize) {
        if let Some(shard) = &mut self.shards[shard] {
            shard.is_ready = true;
        }
    }

    fn is_waiting(&self, partition: &str) -> bool {
        self.shards
            .iter()
            .flatten()
            .any(|shard| shard.queues.contains_key(partition))
    }

    fn admit_or_hold(&mut self, position: LogPosition, job: Job, passed: &mut Vec<Job>) {
        match &mut self.shards[job.shard] {
            Some(shard) if !shard.try_admit(&position, &job) => {
                self.held += Load::of(&job);
                shard.hold(position, job);
            }
            _ => passed.push(job),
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

    /// Applies the checkpointer's decisions to a partition's held deliveries. Returns the deliveries to skip, and
    /// appends those that go to the workers to `passed`.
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
        self.held -= deliveries.iter().map(|(_, job)| Load::of(job)).sum();
        for (index, (position, job)) in deliveries.drain(..submitted).enumerate() {
            // Count skipped deliveries as admitted too. Otherwise, after a failover, the checkpointer would take their
            // acks for new work on the new primary, and mark messages as finished that the failover has lost.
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
        for (position, job) in deliveries {
            self.admit_or_hold(position, job, passed);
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

    /// Held deliveries do not count against the prefetch's message limit while another partition can make progress, so
    /// that one blocked partition does not starve the others. This exemption ends at `MAX_REPLAY_FETCH` held messages,
    /// and their bytes always count.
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

    /// Allows a large fetch even while the previous batch is still held, so that fetching a replay overlaps with
    /// checking it.
    fn replay_capacity(&self) -> usize {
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
            self.admit_or_hold(position, job, &mut passed);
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
    fn try_admit(&self, position: &LogPosition, job: &Job) -> bool {
        !self.queues.contains_key(&position.partition) && self.partitions.lock().try_admit(position, job.message())
    }

    fn hold(&mut self, position: LogPosition, job: Job) {
        let queue = self.queues.entry(Arc::clone(&position.partition)).or_insert(Queue {
            submitted: 0,
            deliveries: VecDeque::new(),
        });
        queue.deliveries.push_back((position, job));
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
    /// Sends all queued deliveries to the checkpointer for a decision, unless an earlier batch is still undecided.
    fn submit_checks(&mut self, sender: &mpsc::UnboundedSender<ReplayCheckBatch>) {
        let Some((LogPosition { partition, .. }, _)) = self.deliveries.front().filter(|_| self.submitted == 0) else {
            return;
        };
        let check = |(position, job): &(LogPosition, Job)| ReplayCheck {
            anchor: Anchor::new(position.position, job.message()),
            subject: job.message().subject.clone(),
        };
        // The checkpointer receives until the consumer shuts down, so a send can only fail when nobody needs the
        // decision.
        let _ = sender.send((Arc::clone(partition), self.deliveries.iter().map(check).collect()));
        self.submitted = self.deliveries.len();
    }
}
