//! Transactions: [`KeyValueTx`] wraps the database's transaction, and [`UnitOfWork`] is one operation within it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::time::SystemTime;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{ConsumerGroup, Key, MessageId, Result};

use crate::format::{Index, Keys, PLACEHOLDER, StoredRecord};
use crate::limit::{TxSize, is_too_large};
use crate::{KeyValue, KeyValueInbox, TransactionLimit};

/// An open transaction of a [`KeyValueInbox`]. It dereferences to your database's native transaction, and rolls back
/// when dropped.
pub struct KeyValueTx<T> {
    pub(crate) inner: T,
    /// The pending messages that this transaction processes. Their deduplication records get a new timestamp just
    /// before the commit. Doing that earlier would lock the records, and a duplicate delivery would then have to wait
    /// for the handler.
    pub(crate) settled: Vec<Key>,
    /// The ordering-key queue entries that this transaction has added (`true`) or removed (`false`). Scans do not show
    /// them until it commits.
    pub(crate) queued: BTreeMap<Vec<u8>, bool>,
    pub(crate) enqueues: UnfinishedEnqueues,
    /// Dropped when the transaction ends. Lease renewal holds weak references to it, to tell whether the transaction is
    /// still open.
    pub(crate) liveness: Arc<()>,
    /// A random value that goes into the keys of this transaction's "check this queue" entries in the due index, so
    /// that they never share a key with another transaction's entries.
    pub(crate) nonce: uuid::Uuid,
    pub(crate) size: TxSize,
}

impl<T> KeyValueTx<T> {
    pub(crate) fn new(inner: T, limit: Option<TransactionLimit>) -> Self {
        Self {
            inner,
            settled: Vec::new(),
            queued: BTreeMap::new(),
            enqueues: UnfinishedEnqueues::default(),
            liveness: Arc::default(),
            nonce: uuid::Uuid::new_v4(),
            size: TxSize::new(limit),
        }
    }
}

impl<T> Deref for KeyValueTx<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> DerefMut for KeyValueTx<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}

impl<T> fmt::Debug for KeyValueTx<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValueTx").finish_non_exhaustive()
    }
}

/// One store operation on one consumer group, inside a transaction. It reads the clock once, locks keys as it goes, and
/// buffers writes until [`finish`](Self::finish) is called.
pub(crate) struct UnitOfWork<'w, K: KeyValue> {
    pub(crate) store: &'w KeyValueInbox<K>,
    pub(crate) tx: &'w mut KeyValueTx<K::Tx>,
    pub(crate) keys: Keys<'w>,
    pub(crate) now: SystemTime,
    pub(crate) timeline: String,
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Locked keys that had no value. The database may have inserted an empty row to lock each of them, so `finish`
    /// deletes those that we did not write.
    absent: BTreeSet<Vec<u8>>,
}

impl<'w, K: KeyValue> UnitOfWork<'w, K> {
    pub(crate) async fn begin(
        store: &'w KeyValueInbox<K>,
        tx: &'w mut KeyValueTx<K::Tx>,
        group: &'w ConsumerGroup,
    ) -> Result<Self> {
        let clock = store.clock(Some(&mut tx.inner)).await?;
        Ok(Self {
            store,
            tx,
            keys: Keys(group),
            now: clock.now,
            timeline: clock.timeline,
            writes: BTreeMap::new(),
            absent: BTreeSet::new(),
        })
    }

    pub(crate) async fn lock(&mut self, key: Vec<u8>) -> Result<Option<Vec<u8>>> {
        if let Some(own) = self.writes.get(&key) {
            return Ok(own.clone());
        }
        self.tx.size.add_lock(&key);
        let value = self.store.database().lock(&mut self.tx.inner, &key).await?;
        if value.is_none() {
            self.absent.insert(key);
        }
        Ok(value)
    }

    pub(crate) async fn try_lock(&mut self, key: &[u8]) -> Result<bool> {
        self.store.database().try_lock(&mut self.tx.inner, key).await
    }

    pub(crate) fn write(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.tx.size.add_write(&key, value.as_deref());
        self.writes.insert(key, value);
    }

    pub(crate) fn has_written(&self, key: &[u8]) -> bool {
        self.writes.contains_key(key)
    }

    /// Flushes the buffered writes to the database, and returns whether there were any.
    ///
    /// Also deletes the keys that had no value when we locked them and that we did not write. The database may have
    /// inserted an empty row to lock such a key.
    pub(crate) async fn finish(mut self) -> Result<bool> {
        let has_writes = !self.writes.is_empty();
        for key in self.absent {
            self.writes.entry(key).or_insert(None);
        }
        if !self.writes.is_empty() {
            let writes = self.writes.into_iter().collect();
            self.store.database().write(&mut self.tx.inner, writes).await?;
        }
        Ok(has_writes)
    }

    pub(crate) async fn lock_record(&mut self, id: MessageId) -> Result<Option<StoredRecord>> {
        self.lock(self.keys.record(id))
            .await?
            .as_deref()
            .map(StoredRecord::read)
            .transpose()
    }

    /// Writes or deletes a record and its index entry. Deleting a record also deletes its stored answer. The caller
    /// must have locked the record.
    pub(crate) fn put_record(&mut self, id: MessageId, old: Option<StoredRecord>, new: Option<StoredRecord>) {
        if let Some(old) = old {
            self.write(self.keys.entry(Index::Age, old.at, id), None);
        }
        match new {
            Some(new) => self.write(self.keys.entry(Index::Age, new.at, id), Some(PLACEHOLDER.into())),
            None => self.write(self.keys.answer(id), None),
        }
        self.write(self.keys.record(id), new.map(StoredRecord::value));
    }
}

/// Runs `$body` with a [`UnitOfWork`] in a new transaction, retrying on conflicts. Commits if the body wrote anything,
/// and rolls back otherwise.
///
/// This is a macro because the future returned by an async closure cannot be declared `Send`.
macro_rules! in_own_tx {
    ($store:expr, $group:expr, |$work:ident| $body:expr) => {
        $crate::tx::retry_on_conflict(|| async {
            let mut tx = inbox_core::Transactions::begin($store).await?;
            let mut $work = $crate::tx::UnitOfWork::begin($store, &mut tx, $group).await?;
            let result = $body;
            if $work.finish().await? {
                inbox_core::Transactions::commit($store, tx).await?;
            } else {
                // Await the rollback instead of dropping the transaction. Otherwise the caller's next operation could
                // run into locks that have not been released yet.
                $store.database().rollback(tx.inner).await?;
            }
            Ok(result)
        })
        .await
    };
}
pub(crate) use in_own_tx;

/// Runs `$body` for each item of a slice, using as few [transactions](in_own_tx) as the database's size limit allows.
/// Returns one result per item. If a transaction fails, the earlier ones stay committed.
macro_rules! for_each_chunked {
    ($store:expr, $group:expr, $items:expr, |$work:ident, $item:pat_param| $body:expr) => {{
        let items = &$items[..];
        $crate::tx::in_chunks(items.len(), |indexes| async move {
            $crate::tx::in_own_tx!($store, $group, |$work| {
                let mut results = Vec::new();
                for $item in &items[indexes.clone()] {
                    if !$work.tx.size.has_room_for($crate::limit::KEYS_PER_MESSAGE) {
                        break;
                    }
                    results.push($body);
                }
                results
            })
        })
        .await
    }};
}
pub(crate) use for_each_chunked;

/// Processes `count` items in as many transactions as necessary, and returns one result per item.
///
/// `part` runs one transaction for a range of item indexes. It may stop early, but must process at least the first
/// item. If a transaction is too large, we retry with half as many items.
pub(crate) async fn in_chunks<T, F: Future<Output = Result<Vec<T>>>>(
    count: usize,
    part: impl Fn(Range<usize>) -> F,
) -> Result<Vec<T>> {
    let (mut results, mut chunk_size) = (Vec::new(), count);
    while results.len() < count {
        match part(results.len()..count.min(results.len() + chunk_size)).await {
            Err(error) if is_too_large(&error) && chunk_size > 1 => chunk_size /= 2,
            more => results.extend(more?),
        }
    }
    Ok(results)
}

pub(crate) async fn retry_on_conflict<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    const ATTEMPTS: u64 = 20;
    for millis in 1..ATTEMPTS {
        match attempt().await {
            Err(error) if error.kind() == inbox_core::ErrorKind::Conflict => {}
            result => return result,
        }
        tokio::time::sleep(std::time::Duration::from_millis(millis)).await;
    }
    attempt().await
}
