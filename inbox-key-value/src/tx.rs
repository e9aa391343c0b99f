//! [`KeyValueTx`], and [`UnitOfWork`]: one operation within it.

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

/// An open transaction of a [`KeyValueInbox`]. It dereferences to your database's own. Dropping it rolls it back.
pub struct KeyValueTx<T> {
    pub(crate) inner: T,
    /// The records of settled messages. They get their time at the commit, so that duplicates do not wait for a handler.
    pub(crate) settled: Vec<Key>,
    /// The places in queues that this transaction has filled or left. A scan does not show them yet.
    pub(crate) queued: BTreeMap<Vec<u8>, bool>,
    pub(crate) enqueues: UnfinishedEnqueues,
    /// Lives as long as the transaction is open.
    pub(crate) liveness: Arc<()>,
    /// Tells its hints from those of all other transactions.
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

/// Locks keys of one group at one time, and collects writes until it is [finished](Self::finish).
pub(crate) struct UnitOfWork<'w, K: KeyValue> {
    pub(crate) store: &'w KeyValueInbox<K>,
    pub(crate) tx: &'w mut KeyValueTx<K::Tx>,
    pub(crate) keys: Keys<'w>,
    pub(crate) now: SystemTime,
    pub(crate) timeline: String,
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Locked keys without a value. The database may have inserted a row for each.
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

    /// Sends the writes to the database. Returns whether there were any.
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

    /// Writes or deletes a locked record.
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

/// Runs `$body` with a [`UnitOfWork`] in a transaction of its own, and again after a conflict. Commits if it has written anything.
///
/// This is a macro, because the future of an async closure cannot be declared `Send`.
macro_rules! in_own_tx {
    ($store:expr, $group:expr, |$work:ident| $body:expr) => {
        $crate::tx::retry_on_conflict(|| async {
            let mut tx = inbox_core::Transactions::begin($store).await?;
            let mut $work = $crate::tx::UnitOfWork::begin($store, &mut tx, $group).await?;
            let result = $body;
            if $work.finish().await? {
                inbox_core::Transactions::commit($store, tx).await?;
            } else {
                // Otherwise, the caller's next step could still meet the locks.
                $store.database().rollback(tx.inner).await?;
            }
            Ok(result)
        })
        .await
    };
}
pub(crate) use in_own_tx;

/// Runs `$body` for each item of a slice, in as few transactions [of their own](alone) as the database's limit allows. Returns one
/// answer per item. After an error, the earlier transactions stay committed.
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

/// Collects `count` answers. `part` gets the places of those that are missing, and answers at least the first.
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
