//! [`KeyValue`], the trait that a database implements.

use std::error::Error as StdError;
use std::ops::Range;
use std::time::SystemTime;

use inbox_core::{ErrorKind, Health, Result, async_trait};

use crate::TransactionLimit;

/// A key and its value.
pub type Entry = (Vec<u8>, Vec<u8>);

/// A key and its new value, or `None` to delete it.
pub type Write = (Vec<u8>, Option<Vec<u8>>);

/// An ordered, transactional map of byte strings, in the database that also holds the handlers' data.
///
/// # Rules
///
/// 1. **Locks serialize transactions.** Suppose transaction A has [locked](Self::lock) a key, and transaction B locks
///    and writes that key before A ends. Then either one transaction waits for the other to end and sees its writes, or
///    at most one of them commits. This must hold even if the key has no value, and even if A writes only other keys.
///    Snapshot isolation is therefore not enough. Comparing the version of each locked key at commit time is enough.
/// 2. **Commit means stored.** A commit returns `Ok` only if all writes, including the handler's, are durable.
///    Otherwise, none of them is ever visible. No other transaction or scan may see a write before it is durable,
///    because a duplicate is acknowledged without a commit. A database that recovers its log after being killed must
///    therefore sync that log before it serves requests.
/// 3. **Scans are fresh, and never wait.** A [scan](Self::scan) reads a consistent snapshot that includes every commit
///    that has already returned.
/// 4. **Keys are bytes**, sorted lexicographically as unsigned bytes. In SQL, use a binary column.
///
/// Keys are 1 to 400 bytes long and begin with the byte 0 or 1, so you can keep your own keys in the same map. Values
/// are never empty, and are at most a few bytes larger than a message or a stored answer. Store a value in full or
/// reject it; never truncate it.
///
/// # Errors
///
/// The error's [kind](ErrorKind) decides [how the inbox reacts](inbox_core::InboxStore#error-kinds). The caller drops
/// the transaction after any error.
///
/// | Kind | Return it when |
/// | --- | --- |
/// | `Conflict` | the transaction lost a conflict with another transaction |
/// | `Busy` | a lock or connection did not become available within about five seconds |
/// | `Unavailable` | the server does not respond, or does not accept writes |
/// | `OutcomeUnknown` | a commit may or may not have succeeded |
/// | `InvalidInput` | a value or transaction is too large |
/// | `Schema` | the table is missing (the error message must mention `setup`) |
/// | `Store` | anything else failed |
#[async_trait]
#[allow(clippy::missing_errors_doc, reason = "they are the same for all methods")]
pub trait KeyValue: Send + Sync + 'static {
    /// An open transaction, which is also passed to handlers. Dropping it must roll it back. Callers may drop any
    /// future returned by this trait before it completes.
    type Tx: Send + 'static;

    /// Begins a transaction.
    async fn begin(&self) -> Result<Self::Tx>;

    /// Reads a key, including the transaction's own writes, and protects it from concurrent writers as described in
    /// [rule 1](KeyValue#rules).
    ///
    /// In a single-writer or serializable database, this is a plain read.
    ///
    /// If your database can only lock existing rows, you may lock an absent key by inserting a row without a value. You
    /// need not clean up that row: before it commits, the inbox writes or deletes every absent key that it locked.
    ///
    /// Snapshot isolation does not protect a key that is only read. In such a database, write the value back.
    async fn lock(&self, tx: &mut Self::Tx, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Sets or deletes keys. The keys are distinct, and need not exist or be locked.
    async fn write(&self, tx: &mut Self::Tx, writes: Vec<Write>) -> Result<()>;

    /// Commits a transaction.
    async fn commit(&self, tx: Self::Tx) -> Result<()>;

    /// Reads a range of committed entries. This is called while transactions are open, so it must not need their locks
    /// or connections.
    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>>;

    /// Returns `true` if no other process can open the database. Leases are then renewed in memory, without waiting for
    /// the write lock. The default is `false`.
    fn is_embedded(&self) -> bool {
        false
    }

    /// Returns the size of the largest transaction that the database can commit. The default is `None`, meaning
    /// unlimited.
    ///
    /// The inbox keeps its own transactions and batches within the limit, and rejects a caller's transaction that
    /// exceeds it at commit time. The inbox cannot count what handlers write, so when the database itself rejects a
    /// transaction as too large, return [`ErrorKind::InvalidInput`].
    ///
    /// With a limit, purges and lease renewals are split across transactions. The inbox also reserves 16 keys per
    /// message when it sizes a batch of messages, a dequeue or a batch of due timers. For example, a limit of 160 keys
    /// allows 10 messages. At least 7 of each message's 16 keys are left for its handler.
    ///
    /// A transaction that is still too large fails with `InvalidInput` and stores nothing. A consumer then halves the
    /// batch. A message that is too large on its own uses up its attempts.
    fn transaction_limit(&self) -> Option<TransactionLimit> {
        None
    }

    /// Creates the table if it is missing. Several processes may call this at once. The default does nothing.
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the database's clock, using the connection of `tx` if one is given.
    ///
    /// **A database with a server must implement this.** The default returns this machine's time and a constant
    /// [timeline](Clock::timeline).
    ///
    /// The time must be UTC and within ten minutes of this machine's clock. It must advance in real time, with a
    /// resolution of one millisecond or better.
    ///
    /// If the server has no clock, return this machine's time with the server's [timeline](Clock::timeline), and keep
    /// all machines' clocks synchronized. Any clock skew then makes timers, lease expiries and purges early or late by
    /// that amount.
    async fn clock(&self, tx: Option<&mut Self::Tx>) -> Result<Clock> {
        let _ = tx;
        Ok(Clock::new(SystemTime::now(), String::new()))
    }

    /// Returns `false` if [`lock`](Self::lock) would have to wait for this key.
    ///
    /// Consumers use this to skip messages that another consumer has locked. The default returns `true`, which is right
    /// for a database without locks.
    async fn try_lock(&self, tx: &mut Self::Tx, key: &[u8]) -> Result<bool> {
        let _ = (tx, key);
        Ok(true)
    }

    /// Rolls a transaction back and waits until its locks are released. The default drops the transaction.
    ///
    /// If a handler can end its transaction with a statement such as `COMMIT`, both this method and
    /// [`commit`](Self::commit) must detect that and return [`ErrorKind::TransactionEnded`], marked [with possible
    /// effects](inbox_core::Error::with_possible_effects).
    ///
    /// One way to detect it is to set a savepoint in [`begin`](Self::begin), and check that the savepoint still exists.
    ///
    /// On MariaDB and MySQL, a deadlock also removes the savepoint. To tell a deadlock from a handler's commit:
    ///
    /// 1. Turn `autocommit` off.
    /// 2. Insert a row with a random key in `begin`, and delete that row in `commit`. A handler's commit stores the
    ///    row, whereas a deadlock rolls it back.
    /// 3. Start `rollback` with `SHOW ERRORS`. If that reports error 1213 (deadlock) and the row is gone, return
    ///    [`ErrorKind::Conflict`], which does not count as an attempt.
    ///
    /// This check only misses a handler that commits after a rollback and then deadlocks.
    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        drop(tx);
        Ok(())
    }

    /// Classifies a driver error that a handler returned, so that conflicts and outages do not count as failed
    /// attempts. The default returns `None`, meaning that the error is not recognized.
    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        let _ = error;
        None
    }

    /// Reports server settings that violate the [rules](KeyValue#rules) of this trait. The default reports nothing.
    async fn check(&self, health: &mut Health) -> Result<()> {
        let _ = health;
        Ok(())
    }
}

/// The key range, limit and direction of a [`KeyValue::scan`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scan {
    /// The half-open key range to scan. The start is never greater than the end.
    pub keys: Range<Vec<u8>>,
    /// The maximum number of entries, from 1 to 10,000. A scan may return fewer only if the range has no more.
    pub limit: usize,
    /// Whether the scan begins with the greatest key.
    pub is_descending: bool,
}

impl Scan {
    /// Creates a scan of the first `limit` entries in the range, in ascending order.
    pub const fn new(keys: Range<Vec<u8>>, limit: usize) -> Self {
        Self {
            keys,
            limit,
            is_descending: false,
        }
    }

    /// Reverses the scan, so that it returns the last entries in the range, in descending order.
    #[must_use]
    pub const fn descending(mut self) -> Self {
        self.is_descending = true;
        self
    }

    /// Applies the scan's direction and limit to `entries`, an ascending iterator over the range [`keys`](Self::keys).
    pub fn select<T>(&self, entries: impl DoubleEndedIterator<Item = T>) -> Vec<T> {
        if self.is_descending {
            entries.rev().take(self.limit).collect()
        } else {
            entries.take(self.limit).collect()
        }
    }
}

/// The result of [`KeyValue::clock`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Clock {
    /// The current time, on the clock that all processes share.
    pub now: SystemTime,
    /// An opaque value that changes whenever the database may have lost a commit. The server's start time is an
    /// example. When the value changes, consumers check whether the database has lost messages that they already
    /// processed. See [`CheckpointRows::timeline`](inbox_core::CheckpointRows::timeline).
    pub timeline: String,
}

impl Clock {
    /// Creates a clock reading.
    pub const fn new(now: SystemTime, timeline: String) -> Self {
        Self { now, timeline }
    }
}
