//! [`Blocker`]: how to store a dead letter that must hold up the later messages with its ordering key.

use crate::store::types::{PendingMessage, PendingState};

/// The state and token to store for a dead letter that [blocks its ordering key](crate::Pending::block). Only for
/// stores that share their table with version 0.1.2 of this library; a new store does not need this type.
///
/// In such a table, only waiting and running rows hold up the later messages with their ordering key. The dead letter
/// is therefore stored as a waiting or running row that never becomes due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocker {
    /// See [`state_for`](Self::state_for).
    pub state: PendingState,
    /// The fencing token to store. It differs from the token of the message's last lease, so that the consumer which
    /// held that lease can no longer renew it.
    pub token: i64,
}

impl Blocker {
    /// Returns the state and token to write when [storing](crate::Pending::park) `pending`, if it is a dead letter that
    /// blocks its ordering key. Returns `None` for any other message.
    pub fn of(pending: &PendingMessage) -> Option<Self> {
        let blocks = pending.state == PendingState::Dead && pending.blocks_key && pending.ordering_key.is_some();
        blocks.then(|| Self {
            state: Self::state_for(&pending.error),
            token: pending.message.token.saturating_add(1),
        })
    }

    /// Returns the state in which to store a blocking dead letter with this `error`. That is normally `Waiting`.
    ///
    /// If `error` says that the message's effects [may already be stored](PendingMessage::may_have_effects), a retry
    /// could repeat them, so the state is `Running` instead. The operator tools of library version 0.1.2 would retry a
    /// waiting message without asking for confirmation, but they never retry a running message.
    pub fn state_for(error: &str) -> PendingState {
        if PendingMessage::mentions_effects(error) {
            PendingState::Running
        } else {
            PendingState::Waiting
        }
    }
}
