//! Lets `Inbox::enqueue`, `Outbox::send` and timers accept the transaction of an HTTP request.
//!
//! An `inbox_http::Tx` dereferences to a `MySqlTx`, but the compiler does not apply that coercion, because this store
//! implements `EnqueueIn` for several transaction types. This module therefore forwards the calls explicitly. The
//! orphan rule requires the impl to live in this crate.

use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{EnqueueIn, Enqueued, Key, PendingMessage, Result, async_trait};
use inbox_http::Tx;

use crate::{MySqlInbox, MySqlTx};

#[async_trait]
impl EnqueueIn<Tx<Self>> for MySqlInbox {
    async fn enqueue_in(&self, tx: &mut Tx<Self>, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        EnqueueIn::<MySqlTx>::enqueue_in(self, tx, message, delay).await
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut Tx<Self>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        EnqueueIn::<MySqlTx>::enqueue_batch_in(self, tx, messages).await
    }

    async fn replace_in(
        &self,
        tx: &mut Tx<Self>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        EnqueueIn::<MySqlTx>::replace_in(self, tx, key, new).await
    }

    async fn write_outcome_in(&self, tx: &mut Tx<Self>, key: &Key, outcome: &[u8]) -> Result<()> {
        EnqueueIn::<MySqlTx>::write_outcome_in(self, tx, key, outcome).await
    }
}
