//! Lets `Inbox::enqueue` and `Outbox::send` take the transaction of an HTTP request.
//!
//! Rust dereferences it by itself only for stores that enqueue in one type of transaction. And it accepts this
//! implementation only in the store's crate.

use std::time::Duration;

use inbox_core::{EnqueueIn, Enqueued, PendingMessage, Result, Transactions, async_trait};
use inbox_http::Tx;

use crate::MongoInbox;

#[async_trait]
impl EnqueueIn<Tx<Self>> for MongoInbox {
    async fn enqueue_in(&self, tx: &mut Tx<Self>, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        Transactions::enqueue(self, tx, message, delay).await
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut Tx<Self>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        Transactions::enqueue_batch(self, tx, messages).await
    }
}
