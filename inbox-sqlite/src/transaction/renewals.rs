//! Renews leases while a handler holds the only write lock.
//!
//! Nobody can take a message while that transaction is open. So a renewal does not have to wait for the lock: it is
//! enough that the transaction writes it when it ends.

use std::collections::{HashMap, HashSet};

use inbox_core::Key;
use rusqlite::Connection;
use tokio::sync::watch;

/// A message, and the token of a lease on it.
pub(crate) type HeldLease = (Key, i64);

/// Leases, and their new durations in milliseconds.
pub(crate) type Deferred = HashMap<HeldLease, i64>;

/// The renewals that the store's open transaction has to write.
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

    /// Announces that a transaction for handlers has begun.
    pub(crate) fn open(&self) {
        self.latest.send_modify(|tx| {
            tx.number += 1;
            tx.is_open = true;
        });
    }

    /// Announces that the open transaction has settled a lease, which is therefore valid.
    pub(crate) fn settled(&self, lease: HeldLease) {
        self.latest.send_if_modified(|tx| tx.settled.insert(lease));
    }

    /// Waits for an open transaction that has settled these leases, and returns its number.
    pub(crate) async fn wait_for_transaction(&self, settled: &[HeldLease]) -> Option<u64> {
        let mut latest = self.latest.subscribe();
        let found = latest.wait_for(|tx| tx.is_open && settled.iter().all(|lease| tx.settled.contains(lease)));
        found.await.ok().map(|tx| tx.number)
    }

    /// Leaves renewals to the transaction with this number. Returns `false` if it has ended.
    pub(crate) fn defer(&self, number: u64, leases: &[HeldLease], millis: i64) -> bool {
        self.latest.send_if_modified(|tx| {
            let is_open = tx.is_open && tx.number == number;
            if is_open {
                tx.deferred.extend(leases.iter().map(|lease| (lease.clone(), millis)));
            }
            is_open
        })
    }

    /// Announces that the transaction is about to end, and returns what it has to write.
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
