//! [`EarlyBegin`]: begins a worker's next transaction on a second connection, while the current one is committing.

use std::time::Duration;

use inbox_core::for_consumers::roll_back;
use inbox_core::{Result, Transactions};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// A transaction that no worker takes in this time is rolled back, because others may need its connection.
const UNUSED_TTL: Duration = Duration::from_millis(50);

/// Sends the opened transaction to the worker that asked for it.
type TxSender = oneshot::Sender<Result<AnyTx>>;

#[derive(Default)]
pub(super) struct EarlyBegin {
    start_requested: Notify,
    /// When the transaction started to open, and the channel through which a worker asks for it.
    offer: Mutex<Option<(Instant, oneshot::Sender<TxSender>)>>,
}

impl EarlyBegin {
    /// Starts opening a transaction, unless one is already opening or waiting for a worker.
    pub(super) fn start(&self) {
        self.start_requested.notify_waiters();
    }

    /// Returns the transaction that was opened early, if any, waiting for it to finish opening.
    ///
    /// A transaction that may have begun before `earliest` is rolled back instead, because the caller may need its
    /// connection.
    pub(super) async fn take(&self, earliest: Option<Instant>) -> Option<Result<AnyTx>> {
        let (requested_at, offer) = self.offer.lock().take()?;
        if Some(requested_at) < earliest {
            return None;
        }
        let (tx_sender, tx) = oneshot::channel();
        offer.send(tx_sender).ok()?;
        tx.await.ok()
    }

    /// Begins and offers one transaction at a time, in an endless loop.
    pub(super) async fn offer_loop(&self, inbox: &AnyInbox, idle_limit: Duration) {
        loop {
            self.start_requested.notified().await;
            let (offer, tx_sender) = oneshot::channel();
            *self.offer.lock() = Some((Instant::now(), offer));
            let result = with_store_timeout(inbox, inbox.store().begin_limited(idle_limit, None)).await;
            let tx = result.map(|(tx, _)| tx);
            let unused = match timeout(UNUSED_TTL, tx_sender).await {
                Ok(Ok(tx_sender)) => tx_sender.send(tx).err(),
                _ => Some(tx),
            };
            if let Some(Ok(tx)) = unused {
                let _ = roll_back(inbox, tx).await;
            }
        }
    }
}
