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

/// One ordered map of bytes, in the database that also has the handlers' data.
///
/// # Rules
///
/// 1. **Locks take turns.** If a transaction has [locked](Self::lock) a key, and another one locks and writes that key before
///    the first has ended, then one of them waits for the other's end and sees its writes, or they do not both commit. That
///    also holds for a key without a value, and for a transaction that writes only other keys. So snapshot isolation is not
///    enough. It is enough to compare the version of each locked key at the commit.
/// 2. **Commit means stored.** A commit returns `Ok` only if all writes are durable, together with those of the handler.
///    Otherwise, none of them is ever visible. Others must not see a write before it is durable, because a duplicate is
///    acknowledged without a commit. So a database that recovers its log after a kill must sync it before it answers.
/// 3. **Scans are fresh, and never wait.** A [scan](Self::scan) shows one moment, after every commit that has returned.
/// 4. **Keys are bytes**, and ordered as such, without a sign.
///
/// A key has 1 to 400 bytes, and begins with the byte 0 or 1, so you can keep other keys in the same map. A value is never empty,
/// and has at most the size of a message or an answer, plus a few bytes. Store it whole, or refuse it.
///
/// # Errors
///
/// The [kind](ErrorKind) of an error decides what happens next. The caller drops the transaction after each.
///
/// | kind | if |
/// | --- | --- |
/// | `Conflict` | the transaction has lost against another one |
/// | `Busy` | a lock or a connection was not free within about five seconds |
/// | `Unavailable` | the server does not answer, or takes no writes |
/// | `OutcomeUnknown` | a commit may have succeeded |
/// | `InvalidInput` | a value or a transaction is too large |
/// | `Schema` | the table is missing. The text must mention `setup` |
/// | `Store` | anything else has failed |
#[async_trait]
#[allow(clippy::missing_errors_doc, reason = "they are the same for all methods")]
pub trait KeyValue: Send + Sync + 'static {
    /// An open transaction, which handlers get too. Dropping it must roll it back. Any future of this trait can be dropped.
    type Tx: Send + 'static;

    /// Begins a transaction.
    async fn begin(&self) -> Result<Self::Tx>;

    /// Returns the value of a key, including the transaction's own writes, and protects it as rule 1 says.
    ///
    /// With one writer, or with serializable transactions, this is a plain read. A database that can only lock rows may insert
    /// one without a value. The caller writes or deletes such a key before it commits.
    async fn lock(&self, tx: &mut Self::Tx, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Sets or deletes distinct keys, which need not exist or be locked.
    async fn write(&self, tx: &mut Self::Tx, writes: Vec<Write>) -> Result<()>;

    /// Commits a transaction.
    async fn commit(&self, tx: Self::Tx) -> Result<()>;

    /// Returns committed entries. It is called while transactions are open, so it must not need their locks or connections.
    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>>;

    /// Returns `true` if no other process can open the database. Leases are then renewed in memory, without waiting for a
    /// writer. The default is `false`.
    fn is_embedded(&self) -> bool {
        false
    }

    /// Returns the largest transaction that the database commits. The default is `None`, for any size.
    ///
    /// The inbox keeps its own transactions and its batches below it, and refuses to commit a caller's larger one. It does not see
    /// what handlers write, so report the database's own refusal as [`ErrorKind::InvalidInput`].
    fn transaction_limit(&self) -> Option<TransactionLimit> {
        None
    }

    /// Creates the table if it is missing. Several processes may call this at once. The default does nothing.
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the database's clock, on the connection of `tx` if there is one. **A server must implement this.** The default is
    /// this machine's time, and a timeline that never changes.
    ///
    /// The time is UTC, within ten minutes of this machine's. It runs at real speed, in steps of a millisecond or less.
    ///
    /// If the server has no clock, return this machine's time with the server's [timeline](Clock::timeline), and keep the clocks of
    /// all machines synchronized. Timers, leases and purges are then early or late by their difference.
    async fn clock(&self, tx: Option<&mut Self::Tx>) -> Result<Clock> {
        let _ = tx;
        Ok(Clock::new(SystemTime::now(), String::new()))
    }

    /// Returns `false` if [`lock`](Self::lock) would have to wait. Consumers then pass over a message that another one has
    /// locked. The default is `true`, which suits a database without locks.
    async fn try_lock(&self, tx: &mut Self::Tx, key: &[u8]) -> Result<bool> {
        let _ = (tx, key);
        Ok(true)
    }

    /// Rolls a transaction back, and waits until its locks are free. The default drops it.
    ///
    /// If a handler can end its transaction by a statement, this and [`commit`](Self::commit) must notice it. They then return
    /// [`ErrorKind::TransactionEnded`], [with possible effects](inbox_core::Error::with_possible_effects).
    async fn rollback(&self, tx: Self::Tx) -> Result<()> {
        drop(tx);
        Ok(())
    }

    /// Returns the kind of a driver's error in a handler, so that its conflicts and outages use no attempt. The default is
    /// `None`, for an error that the store does not know.
    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        let _ = error;
        None
    }

    /// Reports settings of the server that break these rules. The default reports nothing.
    async fn check(&self, health: &mut Health) -> Result<()> {
        let _ = health;
        Ok(())
    }
}

/// Says which entries [`KeyValue::scan`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scan {
    /// The start is included, and the end is not. The start is never after the end.
    pub keys: Range<Vec<u8>>,
    /// The number of entries, from 1 to 10,000. A scan returns fewer only if there are no more.
    pub limit: usize,
    /// Whether the scan begins with the greatest key.
    pub is_descending: bool,
}

impl Scan {
    /// Asks for the first entries in ascending order.
    pub const fn new(keys: Range<Vec<u8>>, limit: usize) -> Self {
        Self {
            keys,
            limit,
            is_descending: false,
        }
    }

    /// Asks for the last entries instead, in descending order.
    #[must_use]
    pub const fn descending(mut self) -> Self {
        self.is_descending = true;
        self
    }

    /// Applies the direction and the limit to an iterator over [`keys`](Self::keys).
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
    /// The time that all processes share.
    pub now: SystemTime,
    /// A text that changes whenever the database can have lost a commit, such as the time of the server's start. Consumers then
    /// look for lost messages. See [`CheckpointRows::timeline`](inbox_core::CheckpointRows::timeline).
    pub timeline: String,
}

impl Clock {
    /// Creates a result.
    pub const fn new(now: SystemTime, timeline: String) -> Self {
        Self { now, timeline }
    }
}
