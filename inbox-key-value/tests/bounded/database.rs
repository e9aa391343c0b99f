//! [`Database`]: a map in memory that commits as etcd does, counts its calls, and follows tokio's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use inbox_key_value::{Clock, Entry, Error, ErrorKind, KeyValue, Result, Scan, TransactionLimit, Write, async_trait};
use tokio::time::{Instant, sleep};

pub(crate) struct Database {
    pub(crate) is_embedded: bool,
    limit: Option<TransactionLimit>,
    start: (SystemTime, Instant),
    state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Each value has the revision that has written it.
    entries: BTreeMap<Vec<u8>, (u64, Vec<u8>)>,
    revision: u64,
    pub(crate) calls: usize,
    /// The entries that scans have returned.
    pub(crate) scanned: usize,
    /// The commits that were too large.
    pub(crate) refusals: usize,
    /// The transactions that were too large, and were rolled back instead.
    pub(crate) wasted: usize,
    /// How long each call takes.
    pub(crate) latency: Duration,
    pub(crate) delay_of_next_commit: Option<Duration>,
}

impl State {
    fn revision_of(&self, key: &[u8]) -> u64 {
        self.entries.get(key).map_or(0, |(revision, _)| *revision)
    }
}

#[derive(Default)]
pub(crate) struct Tx {
    revisions: BTreeMap<Vec<u8>, u64>,
    pub(crate) writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Tx {
    fn exceeds(&self, limit: TransactionLimit) -> bool {
        let keys: BTreeSet<_> = self.revisions.keys().chain(self.writes.keys()).collect();
        let bytes = keys.iter().copied().chain(self.writes.values().flatten()).map(Vec::len);
        keys.len() > limit.keys || bytes.sum::<usize>() > limit.bytes
    }
}

impl Database {
    pub(crate) fn new(limit: impl Into<Option<TransactionLimit>>) -> Self {
        Self {
            is_embedded: false,
            limit: limit.into(),
            start: (SystemTime::now(), Instant::now()),
            state: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn call(&self) {
        self.state().calls += 1;
        let latency = self.state().latency;
        if !latency.is_zero() {
            sleep(latency).await;
        }
    }
}

#[async_trait]
impl KeyValue for Database {
    type Tx = Tx;

    async fn begin(&self) -> Result<Tx> {
        self.call().await;
        Ok(Tx::default())
    }

    async fn try_lock(&self, _: &mut Tx, _: &[u8]) -> Result<bool> {
        self.call().await;
        Ok(true)
    }

    async fn lock(&self, tx: &mut Tx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.call().await;
        let state = self.state();
        tx.revisions.entry(key.into()).or_insert(state.revision_of(key));
        let stored = state.entries.get(key).map(|(_, value)| value.clone());
        Ok(tx.writes.get(key).cloned().unwrap_or(stored))
    }

    async fn write(&self, tx: &mut Tx, writes: Vec<Write>) -> Result<()> {
        self.call().await;
        tx.writes.extend(writes);
        Ok(())
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.call().await;
        let delay = self.state().delay_of_next_commit.take();
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let state = &mut *self.state();
        if self.limit.is_some_and(|limit| tx.exceeds(limit)) {
            state.refusals += 1;
            return Err(Error::new(ErrorKind::InvalidInput, "too many operations"));
        }
        if tx.revisions.iter().any(|(key, seen)| state.revision_of(key) != *seen) {
            return Err(Error::new(ErrorKind::Conflict, "a key has changed"));
        }
        state.revision += 1;
        for (key, value) in tx.writes {
            match value {
                Some(value) => state.entries.insert(key, (state.revision, value)),
                None => state.entries.remove(&key),
            };
        }
        Ok(())
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.call().await;
        self.state().wasted += usize::from(self.limit.is_some_and(|limit| tx.exceeds(limit)));
        Ok(())
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.call().await;
        let mut state = self.state();
        let entries = state.entries.range(scan.keys.clone());
        let page = scan.select(entries.map(|(key, (_, value))| (key.clone(), value.clone())));
        state.scanned += page.len();
        Ok(page)
    }

    async fn clock(&self, _: Option<&mut Tx>) -> Result<Clock> {
        self.call().await;
        Ok(Clock::new(self.start.0 + self.start.1.elapsed(), String::new()))
    }

    fn is_embedded(&self) -> bool {
        self.is_embedded
    }

    fn transaction_limit(&self) -> Option<TransactionLimit> {
        self.limit
    }
}
