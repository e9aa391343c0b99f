//! [`Chained`]: holds empty transactions until workers pick them up. The store began each of them in the same round
//! trip as the previous commit.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::for_consumers::roll_back;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::engine::store::{AnyInbox, AnyTx};

/// How long an open transaction may wait for a worker before we roll it back. We check periodically, so the actual wait
/// can be twice as long.
const UNUSED_TTL: Duration = Duration::from_millis(10);

struct Unused {
    tx: AnyTx,
    /// When we sent the request that began the transaction.
    requested_at: Instant,
    added_at: Instant,
}

#[derive(Default)]
pub(super) struct Chained {
    /// The open transactions, in the order in which they were added.
    unused: Mutex<Vec<Unused>>,
    added: Notify,
}

impl Chained {
    pub(super) fn add(&self, tx: AnyTx, requested_at: Instant) {
        self.unused.lock().push(Unused {
            tx,
            requested_at,
            added_at: Instant::now(),
        });
        self.added.notify_one();
    }

    /// Removes and returns the newest transaction that did not begin before `earliest`. If we hold more transactions
    /// than the workers need, the oldest then stay unused and expire.
    pub(super) fn take(&self, earliest: Option<Instant>) -> Option<AnyTx> {
        let mut unused = self.unused.lock();
        let index = unused
            .iter()
            .rposition(|unused| Some(unused.requested_at) >= earliest)?;
        Some(unused.remove(index).tx)
    }

    pub(super) fn clear(&self) {
        self.unused.lock().clear();
    }

    /// Rolls back transactions that no worker picks up in time. Never returns.
    ///
    /// A worker normally picks a transaction up at once. A transaction is left over if other workers got all the ready
    /// messages, or if its worker has to wait for something else.
    pub(super) async fn expire_loop(&self, inbox: &AnyInbox) {
        loop {
            self.added.notified().await;
            let notified_at = Instant::now();
            sleep(UNUSED_TTL).await;
            let expired = self.take_added_until(notified_at);
            join_all(expired.into_iter().map(|tx| roll_back(inbox, tx))).await;
        }
    }

    fn take_added_until(&self, time: Instant) -> Vec<AnyTx> {
        let mut unused = self.unused.lock();
        let count = unused.partition_point(|unused| unused.added_at <= time);
        unused.drain(..count).map(|unused| unused.tx).collect()
    }
}
