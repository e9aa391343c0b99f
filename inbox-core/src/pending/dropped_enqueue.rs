//! Reports an enqueue that is cancelled. Not every driver lets a store refuse the commit that may follow.

use std::mem;

use crate::message::{ConsumerGroup, MessageId};
use crate::telemetry::meter;

/// Runs a store's `enqueue`, and warns if it is dropped before it has finished. `first` is the id of its first message.
pub(crate) async fn warn_if_dropped<F: Future>(group: &ConsumerGroup, first: MessageId, enqueue: F) -> F::Output {
    let warning = WarnOnDrop(group, first);
    let result = enqueue.await;
    mem::forget(warning);
    result
}

struct WarnOnDrop<'g>(&'g ConsumerGroup, MessageId);

impl Drop for WarnOnDrop<'_> {
    fn drop(&mut self) {
        let Self(group, message_id) = *self;
        meter::cancelled_enqueue(group);
        tracing::warn!(
            %group,
            %message_id,
            "an enqueue or a send was cancelled; roll back its transaction, because a commit either fails or may lack \
             the message"
        );
    }
}
