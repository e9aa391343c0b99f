//! A store for [fjall], an embedded database that finds conflicts at the commit.

use std::path::Path;

use fjall::{Config, PartitionCreateOptions, PersistMode, TxKeyspace, TxPartitionHandle, WriteTransaction};
use inbox_key_value::{Entry, Error, ErrorKind, KeyValue, Result, Scan, Write, async_trait, blocking};

/// An open folder of fjall.
#[allow(missing_debug_implementations)]
pub struct Fjall {
    /// For your own partitions.
    pub keyspace: TxKeyspace,
    inbox: TxPartitionHandle,
}

impl Fjall {
    /// Opens or creates the folder. fjall does not check that no other process has opened it.
    ///
    /// # Errors
    ///
    /// Returns fjall's errors.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let keyspace = Config::new(path).open_transactional().map_err(failed)?;
        let inbox = keyspace.open_partition("inbox", PartitionCreateOptions::default());
        let inbox = inbox.map_err(failed)?;
        Ok(Self { keyspace, inbox })
    }
}

#[async_trait]
impl KeyValue for Fjall {
    type Tx = WriteTransaction;

    /// By default, a commit would not wait for the disk.
    async fn begin(&self) -> Result<WriteTransaction> {
        let keyspace = self.keyspace.clone();
        let tx = blocking(move || keyspace.write_tx().map_err(failed)).await?;
        Ok(tx.durability(Some(PersistMode::SyncData)))
    }

    /// The transactions are serializable, so a commit fails if what it has read has changed.
    async fn lock(&self, tx: &mut WriteTransaction, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(tx.get(&self.inbox, key).map_err(failed)?.map(|value| value.to_vec()))
    }

    async fn write(&self, tx: &mut WriteTransaction, writes: Vec<Write>) -> Result<()> {
        for (key, value) in writes {
            match value {
                Some(value) => tx.insert(&self.inbox, key, value),
                None => tx.remove(&self.inbox, key),
            }
        }
        Ok(())
    }

    async fn commit(&self, tx: WriteTransaction) -> Result<()> {
        let committed = blocking(move || tx.commit().map_err(failed)).await?;
        committed.map_err(|_| Error::new(ErrorKind::Conflict, "another transaction was faster"))
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        let snapshot = self.keyspace.read_tx();
        let entries = snapshot.range(&self.inbox, scan.keys.clone());
        let entries = entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), value.to_vec())));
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
