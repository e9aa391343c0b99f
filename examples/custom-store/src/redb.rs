//! A store for [redb], an embedded database with one writer.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use inbox_key_value::{Entry, Error, ErrorKind, KeyValue, Result, Scan, Write, async_trait, blocking};
use redb::{Database, ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::{Mutex, OwnedMutexGuard};

const TABLE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("inbox");

/// An open file of redb.
#[derive(Debug)]
pub struct Redb {
    /// For your own reads.
    pub db: Arc<Database>,
    /// Transactions wait for their turn here, because redb would block a thread for each.
    writer: Arc<Mutex<()>>,
}

/// redb's transaction, and its turn.
#[allow(missing_debug_implementations)]
pub struct RedbTx(WriteTransaction, OwnedMutexGuard<()>);

impl Deref for RedbTx {
    type Target = WriteTransaction;

    fn deref(&self) -> &WriteTransaction {
        &self.0
    }
}

impl Redb {
    /// Opens or creates the file.
    ///
    /// # Errors
    ///
    /// Returns redb's errors, for example if another process has opened the file.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let db = Arc::new(Database::create(path).map_err(failed)?);
        let tx = db.begin_write().map_err(failed)?;
        tx.open_table(TABLE).map_err(failed)?;
        tx.commit().map_err(failed)?;
        let writer = Arc::default();
        Ok(Self { db, writer })
    }
}

#[async_trait]
impl KeyValue for Redb {
    type Tx = RedbTx;

    async fn begin(&self) -> Result<RedbTx> {
        let (db, turn) = (Arc::clone(&self.db), Arc::clone(&self.writer).lock_owned().await);
        blocking(move || Ok(RedbTx(db.begin_write().map_err(failed)?, turn))).await
    }

    /// The only writer needs no lock.
    async fn lock(&self, tx: &mut RedbTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let table = tx.open_table(TABLE).map_err(failed)?;
        Ok(table.get(key).map_err(failed)?.map(|value| value.value().into()))
    }

    async fn write(&self, tx: &mut RedbTx, writes: Vec<Write>) -> Result<()> {
        let mut table = tx.open_table(TABLE).map_err(failed)?;
        for (key, value) in writes {
            match value {
                Some(value) => table.insert(&*key, &*value).map_err(failed)?,
                None => table.remove(&*key).map_err(failed)?,
            };
        }
        Ok(())
    }

    async fn commit(&self, tx: RedbTx) -> Result<()> {
        blocking(move || {
            let RedbTx(tx, _turn) = tx;
            tx.commit().map_err(failed)
        })
        .await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        let table = self.db.begin_read().map_err(failed)?.open_table(TABLE);
        let keys = &*scan.keys.start..&*scan.keys.end;
        let entries = table.map_err(failed)?.range(keys).map_err(failed)?;
        let entries = entries.map(|entry| entry.map(|(key, value)| (key.value().into(), value.value().into())));
        scan.select(entries)
            .into_iter()
            .map(|entry| entry.map_err(failed))
            .collect()
    }

    fn is_embedded(&self) -> bool {
        true
    }
}

fn failed(error: impl Into<redb::Error>) -> Error {
    match error.into() {
        error @ redb::Error::ValueTooLarge(_) => Error::new(ErrorKind::InvalidInput, "too large").with_source(error),
        error => Error::new(ErrorKind::Store, "redb has failed").with_source(error),
    }
}
