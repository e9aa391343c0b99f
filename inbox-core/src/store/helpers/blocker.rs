//! [`Blocker`]: how a table whose queues have only waiting and running messages keeps a dead letter that blocks its
//! key.

use crate::store::types::{PendingMessage, PendingState};

/// The row of a dead letter that [blocks its key](crate::Pending::block), in a table that version 0.1.2 also uses. The
/// row is never due, and its state keeps it in its key's queue. A new store does not need this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocker {
    /// See [`state_for`](Self::state_for).
    pub state: PendingState,
    /// Differs from the token of the last lease, which must not be renewed.
    pub token: i64,
}

impl Blocker {
    /// Returns the row for a message to [park](crate::Pending::park), if that is a dead letter that blocks a key.
    pub fn of(pending: &PendingMessage) -> Option<Self> {
        let blocks = pending.state == PendingState::Dead && pending.blocks_key && pending.ordering_key.is_some();
        blocks.then(|| Self {
            state: Self::state_for(&pending.error),
            token: pending.message.token.saturating_add(1),
        })
    }

    /// Returns `Waiting`, or `Running` if `error` says that the message
    /// [may have effects](PendingMessage::may_have_effects). The tools of version 0.1.2 retry a waiting message without
    /// asking, but never a running one.
    pub fn state_for(error: &str) -> PendingState {
        if PendingMessage::mentions_effects(error) {
            PendingState::Running
        } else {
            PendingState::Waiting
        }
    }
}
