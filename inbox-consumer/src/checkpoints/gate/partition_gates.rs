//! What the gate and the keeper of a shard tell each other.

use std::sync::Arc;

use foldhash::HashMap;
use inbox_core::operators::Anchor;
use inbox_core::{Checkpoint, Error, Message};
use tokio::sync::oneshot;

use crate::broker::{Fetched, Log, LogPosition};
use crate::checkpoints::ledger::{ReplayStatus, is_purge_protected};

/// A delivery that may be a replay.
pub(crate) struct ReplayCheck {
    pub(crate) anchor: Anchor,
    pub(crate) subject: String,
}

impl ReplayCheck {
    pub(crate) const fn position(&self) -> u64 {
        self.anchor.position
    }

    pub(crate) fn replay_status(&self, checkpoint: &Checkpoint, log: &dyn Log) -> ReplayStatus {
        ReplayStatus::of(checkpoint, log, self.position(), &self.subject)
    }
}

/// The deliveries of a partition that wait for one answer.
pub(crate) type ReplayCheckBatch = (Arc<str>, Vec<ReplayCheck>);

/// What a keeper tells the consumer's loop, beside the position of its shard.
pub(crate) enum CheckpointerEvent {
    /// It has looked at the subscription, or tried to. Earlier deliveries would look like those of another process.
    Ready,
    Decisions(Arc<str>, ReplayDecisions),
    /// The database has lost these messages. Each sender learns of its message's ack, or is dropped.
    LostMessages(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
    Fatal(Error),
}

#[derive(Default)]
pub(crate) struct ReplayDecisions {
    /// The places of the questions whose deliveries are skipped, in ascending order.
    pub(super) skipped: Vec<usize>,
    /// How many more positions of the replay are known to follow.
    pub(super) expected_skips: u64,
}

/// Which deliveries may pass without a question.
pub(crate) struct PartitionGates {
    /// `None` if everything passes, because there are no checkpoints.
    log: Option<Arc<dyn Log>>,
    partitions: HashMap<Arc<str>, PartitionGate>,
}

#[derive(Default)]
struct PartitionGate {
    state: GateState,
    /// No delivery at or above this position has passed, or was skipped.
    admitted_until: u64,
}

#[derive(Default)]
enum GateState {
    #[default]
    Closed,
    /// Each delivery needs a question, but nothing keeps the keeper from answering.
    ChecksRequired,
    /// The deliveries that are new to this checkpoint may pass, except those that may be [stale](super::stale).
    Open { row: Box<Checkpoint>, except: Vec<Anchor> },
}

impl PartitionGates {
    pub(super) fn new(log: Option<Arc<dyn Log>>) -> Self {
        Self {
            log,
            partitions: HashMap::default(),
        }
    }

    pub(super) const fn is_on(&self) -> bool {
        self.log.is_some()
    }

    pub(crate) fn turn_off(&mut self) {
        self.log = None;
    }

    pub(crate) fn open(&mut self, partition: &Arc<str>, checkpoint: Checkpoint, except: Vec<Anchor>) {
        let row = Box::new(checkpoint);
        self.gate(partition).state = GateState::Open { row, except };
    }

    pub(crate) fn require_checks(&mut self, partition: &Arc<str>) {
        self.gate(partition).state = GateState::ChecksRequired;
    }

    pub(crate) fn close(&mut self, partition: &Arc<str>) {
        self.gate(partition).state = GateState::Closed;
    }

    pub(crate) fn admitted_until(&self, partition: &str) -> u64 {
        self.partitions.get(partition).map_or(0, |gate| gate.admitted_until)
    }

    /// Returns whether the partitions that may go on include one for which `is_free` holds.
    pub(super) fn has_open(&self, is_free: impl Fn(&str) -> bool) -> bool {
        (self.partitions.iter()).any(|(name, gate)| !matches!(gate.state, GateState::Closed) && is_free(name))
    }

    /// Returns whether a delivery has passed.
    pub(super) fn try_admit(&mut self, LogPosition { partition, position }: &LogPosition, message: &Message) -> bool {
        let Some(log) = self.log.as_deref() else { return true };
        // An earlier position shows a rewind that the checkpoint does not know yet.
        let is_new = |row: &Checkpoint| {
            (row.next <= *position && is_purge_protected(row, *position))
                && ReplayStatus::of(row, log, *position, &message.subject) == ReplayStatus::New
        };
        let Some(gate) = self.partitions.get_mut(partition) else {
            return false;
        };
        let is_this_message =
            |anchor: &Anchor| anchor.position == *position && *anchor == Anchor::new(*position, message);
        let may_admit = match &gate.state {
            GateState::Open { row, except } => is_new(row) && !except.iter().any(is_this_message),
            GateState::Closed | GateState::ChecksRequired => false,
        };
        if may_admit {
            gate.record_admitted(*position);
        }
        may_admit
    }

    pub(super) fn record_admitted(&mut self, partition: &Arc<str>, position: u64) {
        self.gate(partition).record_admitted(position);
    }

    fn gate(&mut self, partition: &Arc<str>) -> &mut PartitionGate {
        self.partitions.entry(Arc::clone(partition)).or_default()
    }
}

impl PartitionGate {
    fn record_admitted(&mut self, position: u64) {
        self.admitted_until = self.admitted_until.max(position + 1);
    }
}
