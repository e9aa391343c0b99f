//! Prints and retries dead letters.

use inbox::{Inbox, Pending, PendingMessage, PendingState};

use crate::Result;

/// The number of dead letters to read at a time.
const PAGE: u32 = 100;

/// Prints all dead letters, and returns their number.
pub(super) async fn print<S: Pending>(inboxes: impl Iterator<Item = &Inbox<S>>) -> Result<usize> {
    let mut count = 0;
    for inbox in inboxes {
        let mut page = inbox.list_pending(PendingState::Dead, None, PAGE).await?;
        while !page.is_empty() {
            for PendingMessage { message, error, .. } in &page {
                let (id, attempts) = (&message.original_id, message.attempt);
                eprintln!("dead letter: event {id} failed {attempts} times: {error}");
            }
            count += page.len();
            page = inbox.list_pending(PendingState::Dead, page.last(), PAGE).await?;
        }
    }
    Ok(count)
}

/// Retries the dead letters that cannot have an invoice yet, and returns their number.
pub(super) async fn retry<S: Pending>(inboxes: impl Iterator<Item = &Inbox<S>>) -> Result<usize> {
    let mut count = 0;
    for inbox in inboxes {
        let is_safe = |pending: &PendingMessage| !pending.may_have_effects();
        for id in inbox.select_pending(PendingState::Dead, is_safe).await? {
            count += usize::from(inbox.retry_checked(id).await?);
        }
    }
    Ok(count)
}
