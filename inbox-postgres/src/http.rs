//! Lets `Inbox::enqueue`, `Outbox::send` and timers accept [`Tx`], the transaction of an HTTP request.
//!
//! `Tx` derefs to the store's transaction. But this store's `EnqueueIn` impl is generic over the transaction type, so
//! the compiler doesn't apply deref coercion, and `Tx` needs its own impl. The orphan rule requires that impl to be in
//! this crate.

use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{EnqueueIn, Enqueued, Key, PendingMessage, Result, async_trait};
use inbox_http::Tx;

use crate::driver::Pool;
use crate::{PostgresInbox, PostgresTx};

#[async_trait]
impl<P: Pool> EnqueueIn<Tx<Self>> for PostgresInbox<P> {
    async fn enqueue_in(&self, tx: &mut Tx<Self>, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        EnqueueIn::<PostgresTx<P>>::enqueue_in(self, tx, message, delay).await
    }

    async fn enqueue_batch_in(
        &self,
        tx: &mut Tx<Self>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        EnqueueIn::<PostgresTx<P>>::enqueue_batch_in(self, tx, messages).await
    }

    async fn replace_in(
        &self,
        tx: &mut Tx<Self>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        EnqueueIn::<PostgresTx<P>>::replace_in(self, tx, key, new).await
    }

    async fn write_outcome_in(&self, tx: &mut Tx<Self>, key: &Key, outcome: &[u8]) -> Result<()> {
        EnqueueIn::<PostgresTx<P>>::write_outcome_in(self, tx, key, outcome).await
    }
}
