//! [`Blocker`], the stored form of a dead letter that blocks its ordering key, for tables in which only waiting and
//! running rows count toward a key's queue.

use crate::store::types::{PendingMessage, PendingState};

/// The state and token to store for a dead letter that [blocks its ordering key](crate::Pending::block), in a table
/// that version 0.1.2 also uses.
///
/// The row is stored as waiting or running, which keeps it in its key's queue, but it is never due. A new store does
/// not need this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocker {
    /// See [`state_for`](Self::state_for).
    pub state: PendingState,
    /// The fencing token to store. It differs from the last lease's token, so that the lease cannot be renewed.
    pub token: i64,
}

impl Blocker {
    /// Returns the state and token with which to [park](crate::Pending::park) `pending`, or `None` unless it is a dead
    /// letter that blocks an ordering key.
    pub fn of(pending: &PendingMessage) -> Option<Self> {
        let blocks = pending.state == PendingState::Dead && pending.blocks_key && pending.ordering_key.is_some();
        blocks.then(|| Self {
            state: Self::state_for(&pending.error),
            token: pending.message.token.saturating_add(1),
        })
    }

    /// Returns the state to store: `Running` if `error` says that the message's effects [may already be
    /// stored](PendingMessage::may_have_effects), and `Waiting` otherwise.
    ///
    /// The operator tools of version 0.1.2 retry a waiting message without asking for confirmation, but never retry a
    /// running message.
    pub fn state_for(error: &str) -> PendingState {
        if PendingMessage::mentions_effects(error) {
            PendingState::Running
        } else {
            PendingState::Waiting
        }
    }
}
