//! [`EarlyBegin`]: opens one transaction on another connection, while a commit waits for the disk.

use std::time::Duration;

use inbox_core::for_consumers::roll_back;
use inbox_core::{Result, Transactions};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// A transaction that no worker takes in this time is rolled back, because others may need its connection.
const LIFETIME: Duration = Duration::from_millis(50);

/// Where a worker waits for the transaction.
type Taker = oneshot::Sender<Result<AnyTx>>;

#[derive(Default)]
pub(super) struct EarlyBegin {
    starter: Notify,
    /// Is there from the moment that the transaction begins.
    offer: Mutex<Option<oneshot::Sender<Taker>>>,
}

impl EarlyBegin {
    /// Lets a transaction begin, unless one is on offer.
    pub(super) fn start(&self) {
        self.starter.notify_waiters();
    }

    /// Returns the transaction that has begun early, if there is one.
    pub(super) async fn take(&self) -> Option<Result<AnyTx>> {
        let offer = self.offer.lock().take()?;
        let (taker, tx) = oneshot::channel();
        offer.send(taker).ok()?;
        tx.await.ok()
    }

    /// Begins and offers one transaction at a time, in an endless loop.
    pub(super) async fn keep_offering(&self, inbox: &AnyInbox, idle_limit: Duration) {
        loop {
            self.starter.notified().await;
            let (offer, taker) = oneshot::channel();
            *self.offer.lock() = Some(offer);
            let begun = with_store_timeout(inbox, inbox.store().begin_limited(idle_limit, None)).await;
            let tx = begun.map(|(tx, _)| tx);
            let unused = match timeout(LIFETIME, taker).await {
                Ok(Ok(taker)) => taker.send(tx).err(),
                _ => Some(tx),
            };
            if let Some(Ok(tx)) = unused {
                let _ = roll_back(inbox, tx).await;
            }
        }
    }
}
