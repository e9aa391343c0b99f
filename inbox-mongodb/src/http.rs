//! Lets `Inbox::enqueue`, `Outbox::send` and timers accept an HTTP request's transaction (`inbox_http::Tx`).
//!
//! `inbox_http::Tx` dereferences to the store's transaction, and for most stores the compiler applies that coercion by
//! itself. `MongoInbox` accepts two transaction types (`MongoTx` and `ClientSession`), so the compiler cannot infer the
//! target, and we need an explicit impl. The orphan rule requires that impl to be in this crate.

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

    async fn write_outcome_in(&self, tx: &mut Tx<Self>, key: &Key, outcome: &[u8]) -> Result<()> {
        EnqueueIn::<MongoTx>::write_outcome_in(self, tx, key, outcome).await
    }
}
