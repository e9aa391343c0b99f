//! [`EarlyBegin`]: opens the next transaction of a busy consumer while the previous one commits.
//!
//! Getting a connection and beginning take two of a message's five round trips, and a commit mostly waits for the disk.
//! Nothing is claimed early, so handlers still see all earlier commits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::roll_back;
use inbox_core::store::internal::idle_limit;
use inbox_core::{Result, Transactions};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::engine::options::Options;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// A transaction that no worker takes in this time is rolled back, because others may need its connection.
const LIFETIME: Duration = Duration::from_millis(50);

/// Where a worker waits for the transaction.
type Taker = oneshot::Sender<Result<AnyTx>>;

pub(crate) struct EarlyBegin {
    is_wanted: AtomicBool,
    starter: Notify,
    /// Is there from the moment that the transaction begins.
    offer: Mutex<Option<oneshot::Sender<Taker>>>,
}

impl EarlyBegin {
    pub(super) fn new() -> Self {
        Self {
            is_wanted: AtomicBool::new(false),
            starter: Notify::new(),
            offer: Mutex::default(),
        }
    }

    /// Says whether a batch starts as soon as a worker has finished.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Says that a worker is about to commit.
    pub(super) fn committing(&self) {
        if self.is_wanted.load(Ordering::Relaxed) {
            self.starter.notify_waiters();
        }
    }

    /// Returns the transaction that has begun early, if there is one.
    pub(crate) async fn take(&self) -> Option<Result<AnyTx>> {
        let offer = self.offer.lock().take()?;
        let (taker, tx) = oneshot::channel();
        offer.send(taker).ok()?;
        tx.await.ok()
    }

    /// Begins and offers one transaction at a time, in an endless loop.
    pub(crate) async fn keep_offering(&self, inbox: &AnyInbox, options: &Options) {
        // Any route can get it.
        let limit = idle_limit(inbox.store(), options.longest_timeout());
        loop {
            self.starter.notified().await;
            let (offer, taker) = oneshot::channel();
            *self.offer.lock() = Some(offer);
            let begun = with_store_timeout(inbox, inbox.store().begin_limited(limit, None)).await;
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
