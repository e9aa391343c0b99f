//! A database in memory for the small trait, which isolates its transactions in one of several ways, or has one mistake.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use inbox_conformance::KeyValueFixture;
use inbox_key_value::{Clock, Entry, Error, ErrorKind, KeyValue, Result, Scan, TransactionLimit, Write, async_trait};

use crate::locks::{Locks, Owner};

/// Unless a kind says otherwise, it finds conflicts at the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Embedded,
    EmbeddedOneWriter,
    Server,
    /// Several processes take turns.
    OneWriter,
    /// A server that locks single keys.
    Locking,
    /// It refuses transactions above its [`LIMIT`].
    Limited,
    ReadCommitted,
    SnapshotIsolation,
    MissesAbsentKeys,
    SwallowsConflicts,
    CallsConflictsOutages,
    OrdersWithSign,
    /// At so many MiB.
    CutsValues(usize),
    /// Scans miss the latest commit.
    StaleScans,
    /// By so many seconds.
    ClockAhead(i64),
    /// Of the real speed.
    ClockPercent(u32),
    ClockInSeconds,
}

/// Half as many keys as etcd allows.
const LIMIT: TransactionLimit = TransactionLimit::new(64, 1_500_000);

/// For each key, the number of the commit that has last written it, and its value.
type Map = BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>;

#[derive(Clone)]
pub(crate) struct Database {
    state: Arc<Mutex<(u64, Map)>>,
    kind: Kind,
    turn: Arc<tokio::sync::Mutex<()>>,
    started: SystemTime,
}

#[derive(Default)]
pub(crate) struct Tx {
    _turn: Option<tokio::sync::OwnedMutexGuard<()>>,
    /// The commit that each lock has seen.
    reads: BTreeMap<Vec<u8>, Option<u64>>,
    pub(crate) writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl Database {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            state: Arc::default(),
            kind,
            turn: Arc::default(),
            started: SystemTime::now(),
        }
    }

    pub(crate) fn check_size(&self, tx: &Tx) -> Result<()> {
        if self.kind == Kind::Limited && tx.reads.len().max(tx.writes.len()) > LIMIT.keys {
            return Err(Error::new(ErrorKind::InvalidInput, "too many keys"));
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, (u64, Map)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl KeyValue for Database {
    type Tx = Tx;

    async fn begin(&self) -> Result<Tx> {
        let turn = if matches!(self.kind, Kind::OneWriter | Kind::EmbeddedOneWriter) {
            Some(Arc::clone(&self.turn).lock_owned().await)
        } else {
            None
        };
        Ok(Tx {
            _turn: turn,
            ..Tx::default()
        })
    }

    async fn lock(&self, tx: &mut Tx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        tokio::task::yield_now().await;
        let stored = self.state().1.get(key).cloned();
        tx.reads
            .entry(key.into())
            .or_insert(stored.as_ref().map(|(commit, _)| *commit));
        Ok(tx
            .writes
            .get(key)
            .cloned()
            .unwrap_or(stored.and_then(|(_, value)| value)))
    }

    async fn write(&self, tx: &mut Tx, mut writes: Vec<Write>) -> Result<()> {
        if let Kind::CutsValues(limit) = self.kind {
            for value in writes.iter_mut().filter_map(|(_, value)| value.as_mut()) {
                value.truncate(limit << 20);
            }
        }
        tx.writes.extend(writes);
        Ok(())
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.check_size(&tx)?;
        let (commits, map) = &mut *self.state();
        let mut changed = tx
            .reads
            .iter()
            .filter(|(key, seen)| map.get(*key).map(|(commit, _)| *commit) != **seen);
        let has_conflict = changed.any(|(key, seen)| match self.kind {
            Kind::ReadCommitted => false,
            Kind::SnapshotIsolation => tx.writes.contains_key(key),
            Kind::MissesAbsentKeys => seen.is_some(),
            _ => true,
        });
        match self.kind {
            _ if !has_conflict => {}
            Kind::SwallowsConflicts => return Ok(()),
            Kind::CallsConflictsOutages => return Err(Error::new(ErrorKind::Unavailable, "a conflict")),
            _ => return Err(Error::new(ErrorKind::Conflict, "a conflict")),
        }
        *commits += 1;
        map.extend(tx.writes.into_iter().map(|(key, value)| (key, (*commits, value))));
        Ok(())
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        tokio::task::yield_now().await;
        let state = self.state();
        let entries = state.1.range(scan.keys.clone());
        let entries = entries.filter(|(_, (commit, _))| self.kind != Kind::StaleScans || *commit < state.0);
        let mut entries = scan.select(entries.filter_map(|(key, (_, value))| Some((key.clone(), value.clone()?))));
        if self.kind == Kind::OrdersWithSign && !scan.is_descending {
            entries.sort_by_key(|(key, _)| key.iter().map(|byte| byte ^ 128).collect::<Vec<_>>());
        }
        Ok(entries)
    }

    async fn clock(&self, _: Option<&mut Tx>) -> Result<Clock> {
        let now = SystemTime::now();
        let since = |start| now.duration_since(start).unwrap_or_default();
        let time = match self.kind {
            Kind::ClockAhead(seconds @ 0..) => now + Duration::from_secs(seconds.unsigned_abs()),
            Kind::ClockAhead(seconds) => now - Duration::from_secs(seconds.unsigned_abs()),
            Kind::ClockPercent(percent) => self.started + since(self.started) * percent / 100,
            Kind::ClockInSeconds => {
                SystemTime::UNIX_EPOCH + Duration::from_secs(since(SystemTime::UNIX_EPOCH).as_secs())
            }
            _ => now,
        };
        Ok(Clock::new(time, String::new()))
    }

    fn transaction_limit(&self) -> Option<TransactionLimit> {
        (self.kind == Kind::Limited).then_some(LIMIT)
    }

    fn is_embedded(&self) -> bool {
        matches!(self.kind, Kind::Embedded | Kind::EmbeddedOneWriter)
    }
}

/// A type of its own, so that the other kinds use the default of `try_lock`.
struct Locking(Database, Arc<Locks>);

#[async_trait]
impl KeyValue for Locking {
    type Tx = (Tx, Owner);

    async fn begin(&self) -> Result<Self::Tx> {
        Ok((self.0.begin().await?, self.1.new_owner()))
    }

    async fn lock(&self, (tx, owner): &mut Self::Tx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        owner.lock(key).await?;
        self.0.lock(tx, key).await
    }

    async fn try_lock(&self, (_, owner): &mut Self::Tx, key: &[u8]) -> Result<bool> {
        Ok(owner.try_lock(key))
    }

    async fn write(&self, (tx, owner): &mut Self::Tx, writes: Vec<Write>) -> Result<()> {
        for (key, _) in &writes {
            owner.lock(key).await?;
        }
        self.0.write(tx, writes).await
    }

    async fn commit(&self, (tx, _owner): Self::Tx) -> Result<()> {
        self.0.commit(tx).await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.0.scan(scan).await
    }
}

pub(crate) fn fixture(kind: Kind) -> KeyValueFixture {
    let database = Database::new(kind);
    if kind == Kind::Locking {
        let locks = Arc::default();
        return KeyValueFixture::new(move || ready(Ok(Locking(database.clone(), Arc::clone(&locks)))));
    }
    KeyValueFixture::new(move || ready(Ok(database.clone())))
}
