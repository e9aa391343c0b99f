//! Tracks the messages that this process has enqueued and not yet dequeued. Only for this project's crates.

use tokio::time::Instant;

use crate::inbox::Inbox;
use crate::store::Transactions;
use crate::store::types::PendingMessage;

/// Records a dequeue's result, so that this process's consumers stop looking for those messages.
pub fn mark_found<S: Transactions>(inbox: &Inbox<S>, dequeued: &[PendingMessage]) {
    inbox.wakeups.mark_found(inbox.group(), dequeued);
}

/// Returns when this process last enqueued, or may have committed, a message that it has not dequeued since.
pub fn latest<S: Transactions>(inbox: &Inbox<S>) -> Option<Instant> {
    inbox.wakeups.latest_enqueue(inbox.group())
}
