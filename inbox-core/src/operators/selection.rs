//! [`Selection`] and [`Snapshot`], which limit a change to the messages that an operator saw.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::message::MessageId;
use crate::store::to_ticks;
use crate::store::types::{PendingChange, PendingMessage, PendingState, Revision};

/// A fixed list of distinct pending messages of one group, as they were when they were selected. It needs about 60
/// bytes per message.
///
/// Get one from [`Inbox::select`](crate::Inbox::select), or collect it from messages. Show it, and then pass it to
/// [`Inbox::apply`](crate::Inbox::apply).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selection(pub(super) Vec<Selected>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Selected {
    pub(super) revision: Revision,
    /// In microseconds since 1970.
    pub(super) created_at: i64,
    pub(super) may_have_effects: bool,
    pub(super) has_ordering_key: bool,
    /// Whether it waits, or did before it was discarded.
    pub(super) was_waiting: bool,
    blocks_key: bool,
}

impl Selected {
    pub(super) fn new(pending: &PendingMessage) -> Self {
        Self {
            revision: pending.into(),
            created_at: created_at(pending),
            may_have_effects: pending.may_have_effects(),
            has_ordering_key: pending.ordering_key.is_some(),
            blocks_key: pending.state == PendingState::Dead && pending.blocks_key,
            was_waiting: match pending.state {
                // Stores do not keep the earlier state, but a dead letter has an error.
                PendingState::Discarded => pending.error.is_empty(),
                state => state == PendingState::Waiting,
            },
        }
    }

    pub(super) const fn restores_to_waiting(&self) -> bool {
        self.was_waiting && !self.may_have_effects
    }

    pub(super) fn allows(&self, change: PendingChange) -> bool {
        let could_repeat = change == PendingChange::Retry && self.may_have_effects;
        change.starts_from(self.revision.state) && !could_repeat
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot::of_revision(self.revision, self.created_at)
    }
}

fn created_at(pending: &PendingMessage) -> i64 {
    to_ticks(pending.created_at, Duration::from_micros(1))
}

impl Selection {
    /// Returns the number of messages.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no messages.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ids of the messages.
    pub fn ids(&self) -> Vec<MessageId> {
        self.0.iter().map(|selected| selected.revision.id).collect()
    }

    /// Counts the messages that this change applies to, unless something else changes them first.
    pub fn count_for(&self, change: PendingChange) -> usize {
        self.0.iter().filter(|selected| selected.allows(change)).count()
    }

    /// Counts the messages that a retry leaves out, because they [may have effects](PendingMessage::may_have_effects).
    pub fn may_have_effects(&self) -> usize {
        self.0.iter().filter(|selected| selected.may_have_effects).count()
    }

    /// Says that an operator has made sure that no effect of these messages is stored. A retry then includes all of
    /// them.
    #[must_use]
    pub fn effects_checked(mut self) -> Self {
        for selected in &mut self.0 {
            selected.may_have_effects = false;
        }
        self
    }

    /// Counts the messages that [`Inbox::restore`](crate::Inbox::restore) lets wait again. The others become dead
    /// letters.
    pub fn count_waiting(&self) -> usize {
        self.0.iter().filter(|selected| selected.restores_to_waiting()).count()
    }

    /// Counts the dead letters that blocked their ordering key when they were selected. A discard lets the later
    /// messages run, and [`Inbox::restore`](crate::Inbox::restore) does not block the key again.
    pub fn count_blocking(&self) -> usize {
        self.0.iter().filter(|selected| selected.blocks_key).count()
    }

    /// Returns the messages that [`Inbox::restore`](crate::Inbox::restore) lets wait again, and those that it makes
    /// dead letters.
    pub fn split_by_earlier_state(&self) -> (Self, Self) {
        let (waiting, dead) = self.0.iter().copied().partition(Selected::restores_to_waiting);
        (Self(waiting), Self(dead))
    }

    /// Tells [`Inbox::restore`](crate::Inbox::restore) the state that the messages had before they were discarded. Any
    /// other than [`Waiting`](PendingState::Waiting) means dead.
    #[must_use]
    pub fn discarded_from(mut self, state: PendingState) -> Self {
        for selected in &mut self.0 {
            selected.was_waiting = state == PendingState::Waiting;
        }
        self
    }

    /// Returns a short name for exactly these messages.
    pub fn snapshot(&self) -> Snapshot {
        self.0
            .iter()
            .map(Selected::snapshot)
            .fold(Snapshot::default(), Snapshot::merge)
    }

    /// Leaves out the messages that are newer than all that were shown.
    #[must_use]
    pub fn up_to(mut self, shown: Snapshot) -> Self {
        self.0.retain(|selected| selected.created_at <= shown.newest);
        self
    }

    /// Returns exactly the messages that were shown. Returns `None` if one of them is missing or has died again, or if
    /// an older one has joined them, such as a waiting message that has died since.
    #[allow(clippy::wrong_self_convention, reason = "this is not a conversion")]
    pub fn as_shown(self, shown: Snapshot) -> Option<Self> {
        Some(self.up_to(shown)).filter(|selection| selection.snapshot() == shown)
    }
}

impl<'a> FromIterator<&'a PendingMessage> for Selection {
    fn from_iter<I: IntoIterator<Item = &'a PendingMessage>>(messages: I) -> Self {
        Self(messages.into_iter().map(Selected::new).collect())
    }
}

/// Names a set of messages in about 30 characters, for a form or a command line. See [`Selection::as_shown`].
///
/// Another version of the program may not recognize it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Snapshot {
    /// When the newest message was created, in microseconds since 1970.
    newest: i64,
    /// The sum of the hashes of the ids and tokens, so that their order does not matter.
    checksum: u64,
}

impl Snapshot {
    pub(super) fn of(pending: &PendingMessage) -> Self {
        Self::of_revision(pending.into(), created_at(pending))
    }

    fn of_revision(revision: Revision, created_at: i64) -> Self {
        let mut hasher = DefaultHasher::new();
        (revision.id, revision.token).hash(&mut hasher);
        Self {
            newest: created_at,
            checksum: hasher.finish(),
        }
    }

    /// Returns the snapshot of the messages of both.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            newest: self.newest.max(other.newest),
            checksum: self.checksum.wrapping_add(other.checksum),
        }
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.newest, self.checksum)
    }
}

impl FromStr for Snapshot {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let snapshot = text.split_once('-').and_then(|(newest, checksum)| {
            Some(Self {
                newest: i64::from_str_radix(newest, 16).ok()?,
                checksum: u64::from_str_radix(checksum, 16).ok()?,
            })
        });
        snapshot.ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidInput,
                "this is not a snapshot of messages; copy it again",
            )
        })
    }
}
