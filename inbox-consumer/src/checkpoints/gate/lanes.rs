//! What the gate and the keeper of a shard tell each other.

use std::sync::Arc;

use foldhash::HashMap;
use inbox_core::operators::Anchor;
use inbox_core::{Checkpoint, Error, Message};
use tokio::sync::oneshot;

use crate::broker::{Fetched, Log, LogPosition};
use crate::checkpoints::ledger::{Past, is_spared};

/// A delivery that may be a replay.
pub(crate) struct Question {
    pub(crate) anchor: Anchor,
    pub(crate) subject: String,
}

impl Question {
    pub(crate) const fn position(&self) -> u64 {
        self.anchor.position
    }

    pub(crate) fn past(&self, checkpoint: &Checkpoint, log: &dyn Log) -> Past {
        Past::of(checkpoint, log, self.position(), &self.subject)
    }
}

/// The deliveries of a partition that wait for one answer.
pub(crate) type Questions = (Arc<str>, Vec<Question>);

/// What a keeper tells the consumer's loop, beside the position of its shard.
pub(crate) enum News {
    /// It has looked at the subscription, or tried to. Earlier deliveries would look like those of another process.
    Ready,
    Answers(Arc<str>, Answers),
    /// The database has lost these messages. Each sender learns of its message's ack, or is dropped.
    Lost(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
    Stop(Error),
}

#[derive(Default)]
pub(crate) struct Answers {
    /// The places of the questions whose deliveries are skipped, in ascending order.
    pub(super) skipped: Vec<usize>,
    /// How many more positions of the replay are known to follow.
    pub(super) following: u64,
}

/// Which deliveries may pass without a question.
pub(crate) struct Lanes {
    /// `None` if everything passes, because there are no checkpoints.
    log: Option<Arc<dyn Log>>,
    partitions: HashMap<Arc<str>, Lane>,
}

#[derive(Default)]
struct Lane {
    state: State,
    /// No delivery at or above this position has passed, or was skipped.
    passed_until: u64,
}

#[derive(Default)]
enum State {
    #[default]
    Closed,
    /// Each delivery needs a question, but nothing keeps the keeper from answering.
    Guarded,
    /// The deliveries that are new to this checkpoint may pass, except those that may be [stale](super::stale).
    Open { row: Box<Checkpoint>, except: Vec<Anchor> },
}

impl Lanes {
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
        self.lane(partition).state = State::Open { row, except };
    }

    pub(crate) fn guard(&mut self, partition: &Arc<str>) {
        self.lane(partition).state = State::Guarded;
    }

    pub(crate) fn close(&mut self, partition: &Arc<str>) {
        self.lane(partition).state = State::Closed;
    }

    pub(crate) fn passed_until(&self, partition: &str) -> u64 {
        self.partitions.get(partition).map_or(0, |lane| lane.passed_until)
    }

    /// Returns whether the partitions that may go on include one for which `is_free` holds.
    pub(super) fn has_open(&self, is_free: impl Fn(&str) -> bool) -> bool {
        (self.partitions.iter()).any(|(name, lane)| !matches!(lane.state, State::Closed) && is_free(name))
    }

    /// Returns whether a delivery has passed.
    pub(super) fn try_pass(&mut self, LogPosition { partition, position }: &LogPosition, message: &Message) -> bool {
        let Some(log) = self.log.as_deref() else { return true };
        // An earlier position shows a rewind that the checkpoint does not know yet.
        let is_new = |row: &Checkpoint| {
            (row.next <= *position && is_spared(row, *position))
                && Past::of(row, log, *position, &message.subject) == Past::New
        };
        let Some(lane) = self.partitions.get_mut(partition) else {
            return false;
        };
        let is_this = |anchor: &Anchor| anchor.position == *position && *anchor == Anchor::new(*position, message);
        let may_pass = match &lane.state {
            State::Open { row, except } => is_new(row) && !except.iter().any(is_this),
            State::Closed | State::Guarded => false,
        };
        if may_pass {
            lane.note_passed(*position);
        }
        may_pass
    }

    pub(super) fn note_passed(&mut self, partition: &Arc<str>, position: u64) {
        self.lane(partition).note_passed(position);
    }

    fn lane(&mut self, partition: &Arc<str>) -> &mut Lane {
        self.partitions.entry(Arc::clone(partition)).or_default()
    }
}

impl Lane {
    fn note_passed(&mut self, position: u64) {
        self.passed_until = self.passed_until.max(position + 1);
    }
}
