//! [`change_one`], which applies an operator action to a single message through the batch method.

use crate::error::Result;
use crate::message::Key;
use crate::store::Pending;
use crate::store::types::{PendingChange, PendingState, Revision};

/// Changes one message through [`Pending::change_batch`], without knowing its state. Returns `false` if there is no
/// message in a state that the change [starts from](PendingChange::starts_from).
///
/// # Errors
///
/// Returns the errors of [`Pending::change_batch`].
pub async fn change_one(store: &(impl Pending + ?Sized), key: &Key, change: PendingChange) -> Result<bool> {
    // Try the states in lifecycle order, so that we still find a message that advances to a later state during the
    // loop.
    for state in [PendingState::Waiting, PendingState::Dead, PendingState::Discarded] {
        let seen = [Revision {
            id: key.id(),
            state,
            token: None,
        }];
        if change.starts_from(state) && store.change_batch(key.group(), change, &seen).await? == [true] {
            return Ok(true);
        }
    }
    Ok(false)
}
