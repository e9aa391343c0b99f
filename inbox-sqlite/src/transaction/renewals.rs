//! Renews leases while a handler holds the only write lock.
//!
//! Renewing a lease is a write, so it would have to wait for the handler's transaction, and the lease could expire
//! meanwhile. Instead, we queue the renewal, and the handler's transaction writes it when it ends.
//!
//! The delay is safe. Taking over an expired lease also needs the write lock, so nobody can do that while the
//! transaction is open.

use std::collections::{HashMap, HashSet};

use inbox_core::Key;
use rusqlite::Connection;
use tokio::sync::watch;

/// Identifies a lease by its message's key and its fencing token.
pub(crate) type HeldLease = (Key, i64);

/// Deferred renewals: maps each lease to its new duration in milliseconds.
pub(crate) type Deferred = HashMap<HeldLease, i64>;

/// Collects the lease renewals that are requested while a handler's transaction holds the write lock. That transaction
/// writes them when it ends.
#[derive(Debug)]
pub(crate) struct Renewals {
    statement: String,
    latest: watch::Sender<Transaction>,
}

#[derive(Debug, Default)]
struct Transaction {
    number: u64,
    is_open: bool,
    settled: HashSet<HeldLease>,
    deferred: Deferred,
}

impl Renewals {
    pub(crate) fn new(statement: String) -> Self {
        Self {
            statement,
            latest: watch::Sender::default(),
        }
    }

    /// Signals that a handler's transaction has begun. Until it ends, lease renewals can be queued for it to write.
    pub(crate) fn open(&self) {
        self.latest.send_modify(|tx| {
            tx.number += 1;
            tx.is_open = true;
        });
    }

    /// Notes that the open transaction has deleted the message of `lease` as finished. The delete only succeeds with a
    /// valid lease, so a task that wants to renew `lease` need not check it in the database.
    pub(crate) fn settled(&self, lease: HeldLease) {
        self.latest.send_if_modified(|tx| tx.settled.insert(lease));
    }

    /// Waits until a handler's transaction is open, and returns the transaction's sequence number.
    ///
    /// If `settled` lists any leases, also waits until that transaction has deleted their messages as finished.
    pub(crate) async fn wait_for_transaction(&self, settled: &[HeldLease]) -> Option<u64> {
        let mut latest = self.latest.subscribe();
        let found = latest.wait_for(|tx| tx.is_open && settled.iter().all(|lease| tx.settled.contains(lease)));
        found.await.ok().map(|tx| tx.number)
    }

    /// Queues lease renewals, which the transaction with sequence number `number` will write when it ends. Returns
    /// `false` if that transaction has already ended.
    pub(crate) fn defer(&self, number: u64, leases: &[HeldLease], millis: i64) -> bool {
        self.latest.send_if_modified(|tx| {
            let is_open = tx.is_open && tx.number == number;
            if is_open {
                tx.deferred.extend(leases.iter().map(|lease| (lease.clone(), millis)));
            }
            is_open
        })
    }

    /// Stops accepting renewals for the open transaction, and returns those that it must write.
    pub(crate) fn close(&self) -> Deferred {
        let mut deferred = Deferred::new();
        self.latest.send_if_modified(|tx| {
            tx.is_open = false;
            tx.settled.clear();
            deferred = std::mem::take(&mut tx.deferred);
            false // nobody waits for this
        });
        deferred
    }

    /// Renews a lease in `tx`. Returns whether it is still valid.
    pub(crate) fn write(&self, tx: &Connection, (key, token): &HeldLease, millis: i64) -> rusqlite::Result<bool> {
        let params = (*key.id().as_bytes(), key.group().as_str(), token, millis);
        Ok(tx.prepare_cached(&self.statement)?.execute(params)? == 1)
    }
}
