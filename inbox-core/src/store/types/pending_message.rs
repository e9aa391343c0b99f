//! [`PendingMessage`] and its states.

use std::time::SystemTime;

#[cfg(doc)]
use crate::Pending;
use crate::message::{ConsumerGroup, Delivery, Fingerprint, Key, Message};

/// A message that still needs work, such as a retry or a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingMessage {
    /// The consumer group.
    pub group: ConsumerGroup,
    /// The message. In the [`Leased`](PendingState::Leased) state, only its id, attempt and token are set.
    pub message: Message,
    /// The state of the message.
    pub state: PendingState,
    /// Messages with the same ordering key are processed in order.
    pub ordering_key: Option<String>,
    /// The error of the last failed attempt, with its causes. Empty if no attempt has failed.
    pub error: String,
    /// The part of the group's queue that the message waits in. A dequeue [chooses lanes](crate::Take::lanes) by name.
    ///
    /// Consumers put the message's priority and what it waits for into the name, but a store only compares names, byte
    /// for byte. A name is ASCII, and up to 255 bytes long. The empty name is the *default lane*.
    pub lane: String,
    /// What consumers know about the message, such as its [failures](Self::failures). A store keeps this text exactly,
    /// and never interprets it. It contains no NUL, and is empty for most messages.
    pub notes: String,
    /// When the store created this pending message, by the store's clock. The store sets this field when it [saves the
    /// message](Pending::park_batch).
    pub created_at: SystemTime,
    /// A time on the store's clock, whose meaning depends on the state:
    ///
    /// - Waiting: when the next attempt is due.
    /// - Running: when the lease expires.
    /// - Leased: when the lease expires or, if it has ended, when the message can be leased again.
    /// - Discarded: when the message was discarded.
    /// - Dead: always `None`.
    ///
    /// The store sets this field when it [saves the message](Pending::park_batch).
    pub available_at: Option<SystemTime>,
    /// Whether this dead letter blocks later messages with the same ordering key. See
    /// [`AfterUpdate::Block`](crate::AfterUpdate::Block).
    pub blocks_key: bool,
    /// A hash of the content, used to detect a different message with the same id. Only set while the message is being
    /// enqueued.
    pub(crate) content: Option<Fingerprint>,
    /// Whether `content` is a [follow-up's fingerprint](crate::message::follow_up::fingerprint).
    pub(crate) is_follow_up: bool,
}

impl PendingMessage {
    /// Creates a pending message in `state`, ready to be saved with [`Pending::park_batch`].
    pub const fn new(group: ConsumerGroup, message: Message, state: PendingState) -> Self {
        Self {
            group,
            message,
            state,
            ordering_key: None,
            error: String::new(),
            lane: String::new(),
            notes: String::new(),
            created_at: SystemTime::UNIX_EPOCH,
            available_at: None,
            blocks_key: false,
            content: None,
            is_follow_up: false,
        }
    }

    /// Returns the message's id, together with a hash of its content if duplicates are to be compared by content.
    ///
    /// A store that [enqueues](crate::Transactions::enqueue) this message must claim this value, which writes the
    /// message's deduplication record.
    pub const fn delivery(&self) -> Delivery {
        let delivery = Delivery::new(self.message.id);
        match self.content {
            Some(fingerprint) => delivery.with_fingerprint(fingerprint),
            None => delivery,
        }
    }

    /// Returns whether the message is *scheduled*: waiting, never failed, and not yet due by the local clock.
    ///
    /// An example is a reminder that was enqueued with a [delay](crate::NewMessage::delay()). Retrying a scheduled
    /// message would run it early.
    pub fn is_scheduled(&self) -> bool {
        self.state == PendingState::Waiting
            && self.error.is_empty()
            && self.available_at.is_some_and(|due| due > SystemTime::now())
    }

    /// Returns the consumer group and the message id.
    pub fn key(&self) -> Key {
        Key::new(self.group.clone(), self.message.id)
    }
}

/// The state of a [`PendingMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PendingState {
    /// The next attempt starts when the message is due.
    Waiting,
    /// A consumer is processing the message. If the lease has expired, that consumer was interrupted.
    Running,
    /// A dead letter, which is not retried automatically.
    Dead,
    /// An operator discarded the message. Consumers do not process it, and skip its redeliveries as duplicates. An
    /// operator can still retry the message until a purge deletes both the message and its deduplication record.
    Discarded,
    /// A consumer has a lease on the message, but the store holds only that lease. The message itself is still with the
    /// broker.
    Leased,
}

impl PendingState {
    /// All states.
    pub const ALL: [Self; 5] = [Self::Waiting, Self::Running, Self::Dead, Self::Discarded, Self::Leased];

    /// Returns the name under which stores persist the state: `waiting`, `running`, `dead`, `discarded` or `leased`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Dead => "dead",
            Self::Discarded => "discarded",
            Self::Leased => "leased",
        }
    }

    /// Returns the state with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == name)
    }
}

/// The numbers of pending messages of a group, by state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PendingCounts {
    /// Messages in the [`Waiting`](PendingState::Waiting) state.
    pub waiting: u64,
    /// Messages in the [`Running`](PendingState::Running) state.
    pub running: u64,
    /// Dead letters.
    pub dead: u64,
    /// Messages in the [`Discarded`](PendingState::Discarded) state.
    pub discarded: u64,
    /// Messages in the [`Leased`](PendingState::Leased) state.
    pub leased: u64,
    /// When the store created the oldest waiting message.
    pub oldest_waiting: Option<SystemTime>,
    /// When the store created the oldest running message.
    pub oldest_running: Option<SystemTime>,
    /// When the store created the oldest dead letter.
    pub oldest_dead: Option<SystemTime>,
}

impl PendingCounts {
    /// Sets the number of messages in `state`, and the creation time of the oldest. `oldest` is ignored for `Discarded`
    /// and `Leased`, which have no such field.
    pub const fn set(&mut self, state: PendingState, count: u64, oldest: Option<SystemTime>) {
        match state {
            PendingState::Waiting => (self.waiting, self.oldest_waiting) = (count, oldest),
            PendingState::Running => (self.running, self.oldest_running) = (count, oldest),
            PendingState::Dead => (self.dead, self.oldest_dead) = (count, oldest),
            PendingState::Discarded => self.discarded = count,
            PendingState::Leased => self.leased = count,
        }
    }
}
