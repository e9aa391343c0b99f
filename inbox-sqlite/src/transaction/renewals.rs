//! Renews leases while a handler holds the only write lock.
//!
//! While a handler's transaction is open, nobody can dequeue a message, so an expired lease cannot be taken over. A
//! renewal therefore does not wait for the lock. We queue it, and the open transaction writes it when it ends.

use std::collections::{HashMap, HashSet};

use inbox_core::Key;
use rusqlite::Connection;
use tokio::sync::watch;

/// Identifies a lease by its message's key and its fencing token.
pub(crate) type HeldLease = (Key, i64);

/// Deferred renewals: maps each lease to its new duration in milliseconds.
pub(crate) type Deferred = HashMap<HeldLease, i64>;

/// Collects the lease renewals that the currently open transaction must write when it ends.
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

    /// Signals that a handler's transaction has begun, so that renewals can be deferred to it.
    pub(crate) fn open(&self) {
        self.latest.send_modify(|tx| {
            tx.number += 1;
            tx.is_open = true;
        });
    }

    /// Signals that the open transaction has settled (deleted) a leased message, which proves that the lease is valid.
    pub(crate) fn settled(&self, lease: HeldLease) {
        self.latest.send_if_modified(|tx| tx.settled.insert(lease));
    }

    /// Waits until a handler's transaction is open and has settled all leases in `settled`. Returns the transaction's
    /// sequence number.
    pub(crate) async fn wait_for_transaction(&self, settled: &[HeldLease]) -> Option<u64> {
        let mut latest = self.latest.subscribe();
        let found = latest.wait_for(|tx| tx.is_open && settled.iter().all(|lease| tx.settled.contains(lease)));
        found.await.ok().map(|tx| tx.number)
    }

    /// Queues renewals for the transaction with sequence number `number`. Returns `false` if that transaction has
    /// ended.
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
