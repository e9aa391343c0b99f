//! A store for [fjall], an embedded database that finds conflicts at the commit.

use std::path::Path;

use fjall::{
    KeyspaceCreateOptions, OptimisticTxDatabase, OptimisticTxKeyspace, OptimisticWriteTx, PersistMode, Readable,
};
use inbox_key_value::{Entry, Error, ErrorKind, KeyValue, Result, Scan, Write, async_trait, blocking};

/// An open folder of fjall.
#[allow(missing_debug_implementations)]
pub struct Fjall {
    /// For your own keyspaces.
    pub db: OptimisticTxDatabase,
    inbox: OptimisticTxKeyspace,
}

impl Fjall {
    /// Opens or creates the folder.
    ///
    /// # Errors
    ///
    /// Returns fjall's errors.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let db = OptimisticTxDatabase::builder(path).open().map_err(failed)?;
        let inbox = db.keyspace("inbox", KeyspaceCreateOptions::default).map_err(failed)?;
        Ok(Self { db, inbox })
    }
}

#[async_trait]
impl KeyValue for Fjall {
    type Tx = OptimisticWriteTx;

    /// By default, a commit would not wait for the disk.
    async fn begin(&self) -> Result<OptimisticWriteTx> {
        let db = self.db.clone();
        let tx = blocking(move || db.write_tx().map_err(failed)).await?;
        Ok(tx.durability(Some(PersistMode::SyncData)))
    }

    /// The transactions are serializable, so a commit fails if what it has read has changed.
    async fn lock(&self, tx: &mut OptimisticWriteTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(tx.get(&self.inbox, key).map_err(failed)?.map(|value| value.to_vec()))
    }

    async fn write(&self, tx: &mut OptimisticWriteTx, writes: Vec<Write>) -> Result<()> {
        for (key, value) in writes {
            match value {
                Some(value) => tx.insert(&self.inbox, key, value),
                None => tx.remove(&self.inbox, key),
            }
        }
        Ok(())
    }

    async fn commit(&self, tx: OptimisticWriteTx) -> Result<()> {
        let committed = blocking(move || tx.commit().map_err(failed)).await?;
        committed.map_err(|_| Error::new(ErrorKind::Conflict, "another transaction was faster"))
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        let snapshot = self.db.read_tx();
        let entries = snapshot.range(&self.inbox, scan.keys.clone());
        let entries = entries.map(|entry| entry.into_inner().map(|(key, value)| (key.to_vec(), value.to_vec())));
        scan.select(entries)
            .into_iter()
            .map(|entry| entry.map_err(failed))
            .collect()
    }

    fn is_embedded(&self) -> bool {
        true
    }
}

fn failed(error: fjall::Error) -> Error {
    Error::new(ErrorKind::Store, "fjall has failed").with_source(error)
}
