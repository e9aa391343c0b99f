//! Reports an enqueue that is cancelled. Not every driver lets a store refuse the commit that may follow.

use std::mem;

use crate::{PendingMessage, meter};

/// Runs a store's `enqueue`, and warns if it is dropped before it has finished. `first` is its first message.
pub(super) async fn reported<F: Future>(first: &PendingMessage, enqueue: F) -> F::Output {
    let alarm = Alarm(first);
    let answer = enqueue.await;
    mem::forget(alarm);
    answer
}

struct Alarm<'m>(&'m PendingMessage);

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        let PendingMessage { group, message, .. } = self.0;
        meter::cancelled_enqueue(group);
        tracing::warn!(
            %group,
            message_id = %message.id,
            "an enqueue or a send was cancelled; roll back its transaction, because a commit either fails or may lack \
             the message"
        );
    }
}
