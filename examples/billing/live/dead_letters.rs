//! Prints and retries dead letters.

use inbox::{Inbox, Pending, PendingFilter, PendingMessage, PendingState};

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
        // All are read first, so that one which fails again is not retried twice.
        let mut safe = Vec::new();
        let mut scan = inbox.scan(&PendingFilter::new().state(PendingState::Dead));
        while let Some(dead) = scan.next().await? {
            if !dead.may_have_effects() {
                safe.push(dead.message.id);
            }
        }
        for id in safe {
            count += usize::from(inbox.retry_checked(id).await?);
        }
    }
    Ok(count)
}
