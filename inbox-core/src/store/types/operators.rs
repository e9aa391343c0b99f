//! The arguments and results of the methods that a store has for operators.

use super::{PendingMessage, PendingState};
#[cfg(doc)]
use crate::Pending;
use crate::message::MessageId;

/// What an operator does with pending messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PendingChange {
    /// Makes a waiting, dead or discarded message due now, and resets its attempts.
    Retry,
    /// Discards a waiting message or a dead letter.
    Discard,
    /// Undoes a discard without processing the message: it becomes a dead letter, even if it was waiting.
    Restore,
}

impl PendingChange {
    /// Returns `retry`, `discard` or `restore`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Discard => "discard",
            Self::Restore => "restore",
        }
    }

    /// Returns `retried`, `discarded` or `restored`.
    pub const fn past_tense(self) -> &'static str {
        match self {
            Self::Retry => "retried",
            Self::Discard => "discarded",
            Self::Restore => "restored",
        }
    }

    /// Returns whether this change is possible in a state.
    pub const fn starts_from(self, state: PendingState) -> bool {
        use PendingState::{Dead, Discarded, Waiting};
        matches!(
            (self, state),
            (Self::Retry | Self::Discard, Waiting | Dead) | (Self::Retry | Self::Restore, Discarded)
        )
    }

    /// Returns whether this change is possible in the state of a message.
    pub const fn applies_to(self, message: &PendingMessage) -> bool {
        self.starts_from(message.state)
    }

    /// Returns the state after this change.
    pub const fn result(self) -> PendingState {
        match self {
            Self::Retry => PendingState::Waiting,
            Self::Discard => PendingState::Discarded,
            Self::Restore => PendingState::Dead,
        }
    }
}

/// A pending message as an operator saw it. See [`Pending::change_batch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revision {
    /// The message.
    pub id: MessageId,
    /// The state that it must still have.
    pub state: PendingState,
    /// The token that it must still have, which proves that it has not run since. `None` for a message that was
    /// waiting, because its attempts go on while the operator decides.
    pub token: Option<i64>,
}

impl Revision {
    /// Returns whether a message with this state and token is still the one that the operator saw.
    pub fn matches(&self, state: PendingState, token: i64) -> bool {
        self.state == state && self.token.is_none_or(|seen| seen == token)
    }
}

impl From<&PendingMessage> for Revision {
    fn from(pending: &PendingMessage) -> Self {
        Self {
            id: pending.message.id,
            state: pending.state,
            token: (pending.state != PendingState::Waiting).then_some(pending.message.token),
        }
    }
}

/// Says which messages [`Pending::scan_pending`] returns.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ScanPage<'a> {
    /// Only messages in this state.
    pub state: Option<PendingState>,
    /// The last message of the previous page. It may have been deleted since then.
    pub after: Option<&'a Scanned>,
    /// The number of messages.
    pub limit: u32,
    /// Messages whose stored headers and payload have fewer bytes should be returned whole. Others must not, so that
    /// the size of a page is limited.
    pub whole_below: u32,
}

impl<'a> ScanPage<'a> {
    /// Asks for messages without headers and payloads.
    pub const fn new(state: Option<PendingState>, after: Option<&'a Scanned>, limit: u32) -> Self {
        Self {
            state,
            after,
            limit,
            whole_below: 0,
        }
    }

    /// Also asks for the headers and payloads of messages that have fewer bytes than this.
    #[must_use]
    pub const fn whole_below(mut self, bytes: u32) -> Self {
        self.whole_below = bytes;
        self
    }
}

/// A message that [`Pending::scan_pending`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scanned {
    /// The message.
    pub pending: PendingMessage,
    /// Whether it has its headers and payload.
    pub is_whole: bool,
    /// Its position in the order of parking. 0 in stores that use [`PendingMessage::created_at`] for that.
    pub position: i64,
}

/// The waiting and running messages of one ordering key. See [`Pending::queues`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyQueue {
    /// The message that the others wait for.
    pub first: MessageId,
    /// The number of messages, including the first.
    pub length: u64,
}
