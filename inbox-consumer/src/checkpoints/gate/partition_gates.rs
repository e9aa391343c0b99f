//! The messages and the admission state that the replay gate shares with a shard's checkpointer.

use std::sync::Arc;

use foldhash::HashMap;
use inbox_core::operators::Anchor;
use inbox_core::{Checkpoint, Error, Message};
use tokio::sync::oneshot;

use crate::broker::{Fetched, Log, LogPosition};
use crate::checkpoints::ledger::{ReplayStatus, is_purge_protected};

/// Asks the checkpointer whether a held delivery is a replay of a finished message.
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

/// A partition's name and its held deliveries, which the checkpointer decides on together.
pub(crate) type ReplayCheckBatch = (Arc<str>, Vec<ReplayCheck>);

/// An event from a checkpointer to the consumer loop. The channel pairs each event with the shard's index.
pub(crate) enum CheckpointerEvent {
    /// The checkpointer has polled the subscription once, or tried to, so the consumer may start fetching. Deliveries
    /// fetched before that poll would look as if another process had received them.
    Ready,
    Decisions(Arc<str>, ReplayDecisions),
    /// Messages that the database has lost and the workers must reprocess. Each sender fires when its message is acked,
    /// and is dropped otherwise.
    LostMessages(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
    Fatal(Error),
}

#[derive(Default)]
pub(crate) struct ReplayDecisions {
    /// The deliveries to skip, as ascending indexes into the batch of replay checks.
    pub(super) skipped: Vec<usize>,
    /// How many positions directly after this batch are also known to be finished. Sizes the next fetch.
    pub(super) expected_skips: u64,
}

/// Tracks, for each partition, which deliveries may go to the workers without a replay check by the checkpointer.
pub(crate) struct PartitionGates {
    /// `None` if checkpoints are off, in which case every delivery is admitted.
    log: Option<Arc<dyn Log>>,
    partitions: HashMap<Arc<str>, PartitionGate>,
}

#[derive(Default)]
struct PartitionGate {
    state: GateState,
    /// One past the highest position that was handed to the workers or skipped.
    admitted_until: u64,
}

#[derive(Default)]
enum GateState {
    #[default]
    Closed,
    /// Every delivery needs a replay check, as with `Closed`. But the checkpointer is free to decide at once, so the
    /// partition still counts as able to make progress when the prefetch is shared out.
    ChecksRequired,
    /// Deliveries that are new according to the checkpoint `row` are admitted without a check. The messages in `except`
    /// still need one, because they may be [stale](super::stale): finished, but since lost from the log.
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

    /// Returns whether `is_free` holds for any partition whose gate is not closed.
    pub(super) fn has_open(&self, is_free: impl Fn(&str) -> bool) -> bool {
        (self.partitions.iter()).any(|(name, gate)| !matches!(gate.state, GateState::Closed) && is_free(name))
    }

    /// Admits a delivery if it needs no replay check. Returns `false` if the caller must hold it.
    pub(super) fn try_admit(&mut self, LogPosition { partition, position }: &LogPosition, message: &Message) -> bool {
        let Some(log) = self.log.as_deref() else { return true };
        // A position below `next` means that the subscription was rewound and the checkpoint does not reflect that yet.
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
