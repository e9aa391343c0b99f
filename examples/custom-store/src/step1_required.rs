//! Step 1: the eight required methods, and answers. With them, each message has its effects once.
//!
//! All rules are in the documentation of [`InboxStore`].

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::{
    Checkpoints, Claim, ClaimIn, ConsumerGroup, Delivery, Enqueued, Error, ErrorKind, Fingerprint, InboxStore, Key,
    MessageId, Pending, PendingMessage, Processed, Purge, Purged, Record, RecordAges, RecordCounts, Result,
    Transactions, Upkeep, async_trait, blocking, from_ticks, to_ticks,
};
use redb::{Database, ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::step2_pending::{Renewals, Rows, enqueue};
use crate::{step3_checkpoints, step4_operators};

// The tables.
//
// The main table has one record per message and group. Its key consists of both, and is compared byte for byte. In SQL,
// avoid columns that ignore case or trailing spaces.
//
// The record contains the time of the claim and, if there is one, the fingerprint of the payload. The time must come
// from the store's clock. redb runs inside the application, so this is the system clock. With a database server, use
// its `now()`.

pub(crate) type Id<'a> = (&'a str, [u8; 16]);
pub(crate) type Value = (i64, Option<[u8; 16]>);

pub(crate) const RECORDS: TableDefinition<Id, Value> = TableDefinition::new("inbox_records");
const ANSWERS: TableDefinition<Id, &[u8]> = TableDefinition::new("inbox_answers");
pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

pub(crate) fn id_of(group: &ConsumerGroup, id: MessageId) -> Id<'_> {
    (group.as_str(), *id.as_bytes())
}

pub(crate) fn processed((at, fingerprint): Value) -> Processed {
    Processed::new(from_ticks(at, MICROSECOND), fingerprint.map(Fingerprint::from_bytes))
}

// The claim.
//
// If there is a record, return `Duplicate`. Otherwise, write one and return `New`. Do both in the caller's transaction.
//
// It is correct to look for a record before writing one here, but only because redb has a single writer. If your
// database allows several writers, let a unique key decide: run `INSERT .. ON CONFLICT DO NOTHING`, and check whether
// that inserted a row. If another open transaction has claimed the message, wait for that transaction or return
// `InFlight`. Never return `Duplicate` then, because the other transaction may still roll back.

pub(crate) fn claim(
    tx: &WriteTransaction,
    group: &ConsumerGroup,
    delivery: Delivery,
    now: SystemTime,
) -> DbResult<Claim> {
    let mut records = tx.open_table(RECORDS)?;
    let id = id_of(group, delivery.id());
    if let Some(record) = records.get(id)? {
        return Ok(Claim::Duplicate(processed(record.value())));
    }
    records.insert(id, (to_ticks(now, MICROSECOND), delivery.fingerprint().map(Into::into)))?;
    Ok(Claim::New)
}

/// An answer is part of its record. If it stayed, the next run of the message would get the answer of an old one.
fn delete_record(tx: &WriteTransaction, id: Id) -> DbResult<bool> {
    tx.open_table(ANSWERS)?.remove(id)?;
    Ok(tx.open_table(RECORDS)?.remove(id)?.is_some())
}

// Errors.
//
// Callers look at the kind of an error, for example to decide whether to try again. The message says what to do, and
// the source is the driver's error.

pub(crate) type DbResult<T> = Result<T, redb::Error>;

pub(crate) fn failed(error: impl Into<redb::Error>) -> Error {
    let error = error.into();
    let (kind, message) = match error {
        redb::Error::TableDoesNotExist(_) => (ErrorKind::Schema, "a table of the inbox is missing; call `setup`"),
        _ => (ErrorKind::Store, "redb failed"),
    };
    Error::new(kind, message).with_source(error)
}

// The store and its transaction.
//
// `Tx` owns the driver's transaction and has no lifetime. Handlers write their effects through it, in this store by
// `Deref`. If a `Tx` is dropped without a commit, the claim must be undone. redb does this automatically. Check what
// your driver does.

/// A store that keeps its records in a redb database.
#[derive(Clone)]
#[allow(missing_debug_implementations, reason = "the clock has none")]
pub struct RedbInbox {
    db: Arc<Database>,
    writer: Arc<Mutex<()>>,
    clock: Arc<dyn Fn() -> SystemTime + Send + Sync>,
    pub(crate) renewals: Arc<Renewals>, // Step 2
}

impl RedbInbox {
    /// Creates a store in this database, which can also contain the application's own tables. Create one store per
    /// database, and clone it.
    pub fn new(db: Arc<Database>) -> Self {
        Self::with_clock(db, SystemTime::now)
    }

    /// Like [`new`](Self::new), with another clock. Tests use one that they can advance.
    pub fn with_clock(db: Arc<Database>, clock: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self {
            db,
            writer: Arc::default(),
            clock: Arc::new(clock),
            renewals: Arc::default(),
        }
    }

    pub(crate) fn now(&self) -> SystemTime {
        (self.clock)()
    }

    /// Reads what is committed.
    pub(crate) fn read<T>(&self, work: impl FnOnce(&ReadTransaction) -> DbResult<T>) -> Result<T> {
        work(&self.db.begin_read().map_err(failed)?).map_err(failed)
    }

    /// Makes changes in a transaction of their own.
    pub(crate) async fn write<T>(&self, work: impl FnOnce(&WriteTransaction) -> DbResult<T>) -> Result<T> {
        let tx = self.begin().await?;
        let result = work(&tx).map_err(failed)?;
        self.commit(tx).await?;
        Ok(result)
    }
}

/// An open transaction.
#[allow(missing_debug_implementations, reason = "the driver's has none")]
pub struct RedbTx {
    // Fields are dropped in this order: first the transaction ends, then the next writer can start, and then the
    // database may close.
    tx: WriteTransaction,
    _writer: OwnedMutexGuard<()>,
    _db: Arc<Database>,
}

impl Deref for RedbTx {
    type Target = WriteTransaction;

    fn deref(&self) -> &WriteTransaction {
        &self.tx
    }
}

#[async_trait]
impl InboxStore for RedbInbox {
    type Tx = RedbTx;

    async fn try_claim(&self, tx: &mut RedbTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        claim(tx, group, delivery, self.now()).map_err(failed)
    }

    // These two methods are optional. `process_with_answer` and the HTTP layer need them.
    async fn write_answer(&self, tx: &mut RedbTx, key: &Key, answer: &[u8]) -> Result<()> {
        let mut answers = tx.open_table(ANSWERS).map_err(failed)?;
        answers.insert(id_of(key.group(), key.id()), answer).map_err(failed)?;
        Ok(())
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.read(|tx| {
            let answer = tx.open_table(ANSWERS)?.get(id_of(key.group(), key.id()))?;
            Ok(answer.map(|answer| answer.value().to_vec()))
        })
    }

    // Step 3
    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

// Begin, commit and rollback.
//
// Calls to redb block, so `blocking` runs them on a separate thread.

#[async_trait]
impl Transactions for RedbInbox {
    // Writers wait for an async mutex, because waiting in `begin_write` would block a thread. If they wait too long,
    // they get a retryable error. If this future is dropped, the transaction is dropped too.
    async fn begin(&self) -> Result<RedbTx> {
        let writer = tokio::time::timeout(Duration::from_secs(5), Arc::clone(&self.writer).lock_owned());
        let writer = writer.await.map_err(|_| {
            Error::new(
                ErrorKind::Busy,
                "another transaction has been open for 5 seconds; try again",
            )
        })?;
        let db = Arc::clone(&self.db);
        blocking(move || {
            Ok(RedbTx {
                tx: db.begin_write().map_err(failed)?,
                _writer: writer,
                _db: db,
            })
        })
        .await
    }

    // `Ok` means that everything is on disk, because the caller then acknowledges the message.
    async fn commit(&self, tx: RedbTx) -> Result<()> {
        blocking(move || {
            let committed = tx.tx.commit();
            committed.map_err(|error| {
                Error::new(ErrorKind::OutcomeUnknown, "the outcome of the commit is unknown").with_source(error)
            })
        })
        .await
    }

    async fn rollback(&self, tx: RedbTx) -> Result<()> {
        blocking(move || tx.tx.abort().map_err(failed)).await
    }

    // If your driver has temporary errors, such as deadlocks and serialization failures, implement `classify` too.

    // Step 2
    fn pending(&self) -> Option<&dyn Pending<Tx = RedbTx>> {
        Some(self)
    }

    // Step 2
    async fn enqueue(&self, tx: &mut RedbTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        enqueue(self, tx, message, delay)
    }
}

// Create the tables, and find and delete records.

#[async_trait]
impl Upkeep for RedbInbox {
    // In redb, opening a table creates it. In most SQL databases, `CREATE TABLE IF NOT EXISTS` can fail if two
    // processes run it at the same time, so take a lock first.
    async fn setup(&self) -> Result<()> {
        self.write(|tx| {
            tx.open_table(RECORDS)?;
            tx.open_table(ANSWERS)?;
            Rows::open(self, tx)?; // Step 2
            tx.open_table(step3_checkpoints::CHECKPOINTS)?; // Step 3
            Ok(())
        })
        .await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        self.read(|tx| {
            let record = tx.open_table(RECORDS)?.get(id_of(key.group(), key.id()))?;
            Ok(record.map(|record| Record::new(key.clone(), processed(record.value()))))
        })
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        self.write(|tx| {
            let id = id_of(key.group(), key.id());
            // Step 2: without its record, a pending message could be delivered and processed a second time.
            let mut pending = Rows::open(self, tx)?;
            pending.delete_if_discarded(id)?;
            if pending.contains(id)? {
                return Ok(false);
            }
            delete_record(tx, id)
        })
        .await
    }

    // This deletes at most `step` records, so that claims can run in between. It reads the whole table. If you keep
    // many records, add an index on the time.
    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let cutoff = purge.cutoff_in_ticks(self.now(), MICROSECOND);
        let step = purge.step.get() as usize;
        self.write(|tx| {
            // Step 2: as in `forget`, the records of pending messages stay.
            let mut pending = Rows::open(self, tx)?;
            pending.delete_ended(purge)?;
            let mut old = Vec::new();
            for entry in tx.open_table(RECORDS)?.iter()? {
                let (id, record) = entry?;
                let ((group, id), (at, _)) = (id.value(), record.value());
                if purge.is_of(group) && at < cutoff && !pending.contains((group, id))? {
                    old.push((group.to_owned(), id));
                }
                if old.len() == step {
                    break;
                }
            }
            for (group, id) in &old {
                delete_record(tx, (group, *id))?;
            }
            Ok(Purged::new(old.len() as u64, old.len() == step))
        })
        .await
    }

    // Step 4

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.read(step4_operators::groups)
    }

    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.read(|tx| step4_operators::count_records(tx, group, self.now()))
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        self.read(|tx| step4_operators::count_old(tx, group, older_than, self.now()))
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        self.read(|tx| step4_operators::record_ages(tx, group, self.now()))
    }
}

// The application's own transaction (optional).
//
// `ClaimIn` lets applications claim messages in a transaction that they began through the driver. Implement it only for
// transactions. A claim on a plain connection would be committed before the effect is written. If writing the effect
// then failed, the message would be lost.

#[async_trait]
impl ClaimIn<WriteTransaction> for RedbInbox {
    async fn claim_in(&self, tx: &mut WriteTransaction, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        claim(tx, group, delivery, self.now()).map_err(failed)
    }
}
