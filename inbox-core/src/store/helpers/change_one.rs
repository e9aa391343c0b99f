//! [`change_one`], which builds an operator's change of one message on the method for batches.

use crate::error::Result;
use crate::message::Key;
use crate::store::Pending;
use crate::store::types::{PendingChange, PendingState, Revision};

/// Changes one message through [`Pending::change_batch`], in whichever state it is. Returns `false` if there is no
/// message in a state that the change [starts from](PendingChange::starts_from).
///
/// A store that overrides `change_batch` can build [`Pending::retry`] and [`Pending::discard`] on this function.
///
/// # Errors
///
/// Returns the errors of [`Pending::change_batch`].
pub async fn change_one(store: &(impl Pending + ?Sized), key: &Key, change: PendingChange) -> Result<bool> {
    // In the order in which a message passes the states, so that one that moves on meanwhile is still found.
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
