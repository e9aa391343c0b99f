//! Logs a warning if an enqueue future is dropped before it completes.
//!
//! The caller should then roll back, because the message may not have been written. If the caller commits anyway, most
//! stores make the commit fail. With some drivers that is impossible, and the transaction could commit without the
//! message.

use std::mem;

use crate::message::{ConsumerGroup, MessageId};
use crate::telemetry::meter;

/// Awaits a store's `enqueue` future, and logs a warning if it is dropped before it completes. `first` is the id of the
/// first message being enqueued, for the log line.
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
            code = "enqueue_canceled",
            %group, %message_id,
            help = "Make sure that the application rolls back this transaction. Look for a timeout or `select!` around \
                    the call.",
            "an enqueue or outbox send was canceled midway; committing its transaction will fail or may lose the \
             message"
        );
    }
}
