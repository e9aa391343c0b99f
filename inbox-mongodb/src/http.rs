//! Lets `Inbox::enqueue`, `Outbox::send` and timers take the transaction of an HTTP request.
//!
//! Rust dereferences it by itself only for stores that enqueue in one type of transaction. And it accepts this
//! implementation only in the store's crate.

use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{EnqueueIn, Enqueued, Key, PendingMessage, Result, async_trait};
use inbox_http::Tx;

use crate::{MongoInbox, MongoTx};

#[async_trait]
impl EnqueueIn<Tx<Self>> for MongoInbox {
    async fn enqueue_in(&self, tx: &mut Tx<Self>, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        EnqueueIn::<MongoTx>::enqueue_in(self, tx, message, delay).await
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut Tx<Self>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        EnqueueIn::<MongoTx>::enqueue_batch_in(self, tx, messages).await
    }

    async fn replace_in(
        &self,
        tx: &mut Tx<Self>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        EnqueueIn::<MongoTx>::replace_in(self, tx, key, new).await
    }
}
