//! [`EarlyBegin`]: opens the next transaction of a busy consumer while the previous one commits.
//!
//! Getting a connection and beginning take two of a message's five round trips, and a commit mostly waits for the disk.
//! Nothing is claimed early, so handlers still see all earlier commits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::for_consumers::roll_back;
use inbox_core::store::internal::idle_limit;
use inbox_core::{Result, Transactions};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::engine::options::Options;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// A transaction that no worker takes in this time is rolled back, because others may need its connection.
const LIFETIME: Duration = Duration::from_millis(50);

/// A quick worker spends one of its three round trips on the commit.
const WORKERS_PER_OFFER: usize = 3;

/// Where a worker waits for the transaction.
type Taker = oneshot::Sender<Result<AnyTx>>;

pub(crate) struct EarlyBegin {
    is_wanted: AtomicBool,
    /// Each lets one more transaction begin.
    starters: Mutex<Vec<oneshot::Sender<()>>>,
    /// One for each transaction from the moment that it begins, the oldest first.
    offers: Mutex<VecDeque<oneshot::Sender<Taker>>>,
}

impl EarlyBegin {
    pub(super) fn new() -> Self {
        Self {
            is_wanted: AtomicBool::new(false),
            starters: Mutex::default(),
            offers: Mutex::default(),
        }
    }

    /// Says whether a batch starts as soon as a worker has finished.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Says that a worker is about to commit.
    pub(super) fn committing(&self) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            return;
        }
        if let Some(starter) = self.starters.lock().pop() {
            let _ = starter.send(());
        }
    }

    /// Returns a transaction that has begun early, if there is one.
    pub(crate) async fn take(&self) -> Option<Result<AnyTx>> {
        let offer = self.offers.lock().pop_front()?;
        let (taker, tx) = oneshot::channel();
        offer.send(taker).ok()?;
        tx.await.ok()
    }

    /// Begins and offers transactions, in an endless loop.
    pub(crate) async fn keep_offering(&self, inbox: &AnyInbox, options: &Options) {
        // Any route can get one.
        let limit = idle_limit(inbox.store(), options.longest_timeout());
        let at_once = at_once(options.concurrency, inbox.store().pool_size());
        join_all((0..at_once).map(|_| self.offer_one_at_a_time(inbox, limit))).await;
    }

    async fn offer_one_at_a_time(&self, inbox: &AnyInbox, limit: Duration) {
        loop {
            let (starter, commit) = oneshot::channel();
            self.starters.lock().push(starter);
            let _ = commit.await;
            let (offer, taker) = oneshot::channel();
            self.offers.lock().push_back(offer);
            let begun = with_store_timeout(inbox, inbox.store().begin_limited(limit, None)).await;
            let tx = begun.map(|(tx, _)| tx);
            let taker = timeout(LIFETIME, taker).await;
            self.offers.lock().retain(|offer| !offer.is_closed());
            let unused = match taker {
                Ok(Ok(taker)) => taker.send(tx).err(),
                _ => Some(tx),
            };
            if let Some(Ok(tx)) = unused {
                let _ = roll_back(inbox, tx).await;
            }
        }
    }
}

/// Returns how many transactions may begin early at once. Further ones need connections beyond those of the workers and takes.
fn at_once(workers: usize, pool_size: Option<usize>) -> usize {
    let spare = pool_size.unwrap_or(0).saturating_sub(workers).saturating_sub(1);
    (workers / WORKERS_PER_OFFER).min(spare).max(1)
}
