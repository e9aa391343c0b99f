//! Lets `Inbox::enqueue`, `Outbox::send` and timers accept the transaction of an HTTP request.
//!
//! Deref coercion only does this automatically for stores that enqueue in a single transaction type. The orphan rule
//! requires this impl to be in the store's crate.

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
}
