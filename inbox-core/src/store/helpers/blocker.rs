//! [`Blocker`]: how to store a dead letter that must hold up the later messages with its ordering key.

use crate::store::types::{PendingMessage, PendingState};

/// The state and token to store for a dead letter that [blocks its ordering key](crate::AfterUpdate::Block). This is
/// the format of the built-in SQL stores; a new store does not need this type.
///
/// In such a table, only waiting and running rows hold up the later messages with their ordering key. The dead letter
/// is therefore stored as a waiting row that never becomes due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocker {
    /// Always `Waiting`. Readers must also accept `Running`, which earlier releases stored for some errors.
    pub state: PendingState,
    /// The fencing token to store. It differs from the token of the message's last lease, so that the consumer which
    /// held that lease can no longer renew it.
    pub token: i64,
}

impl Blocker {
    /// Returns the state and token to write when [storing](crate::Pending::park_batch) `pending`, if it is a dead
    /// letter that blocks its ordering key. Returns `None` for any other message.
    pub fn of(pending: &PendingMessage) -> Option<Self> {
        let blocks = pending.state == PendingState::Dead && pending.blocks_key && pending.ordering_key.is_some();
        blocks.then(|| Self {
            state: PendingState::Waiting,
            token: pending.message.token.saturating_add(1),
        })
    }
}
