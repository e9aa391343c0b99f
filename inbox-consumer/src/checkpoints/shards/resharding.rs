//! [`Resharding`]: carries checkpoints over to another [`Sharding`].
//!
//! A checkpoint covers the messages of other shards on trust, and does not say which were its own. So before a message can get
//! another shard, all checkpoints of its partition go back to their [agreement](super::agreement), and
//! new shards begin with that.
//!
//! Only then do they get the new sharding. One that turns up with an earlier sharding, after a crash or a restore, goes the
//! same way by itself.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};
use parking_lot::Mutex;

use super::all_shards::{AllShards, latest_sharding, of_partition, report_missed_move, verified_checkpoint};
use super::shard_set::ShardSet;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};

/// How often the checkpoints are read beside keepers that change them.
const MAX_ATTEMPTS: usize = 20;

/// The keepers of a consumer share this.
pub(super) struct Resharding {
    shards: Arc<ShardSet>,
    /// By partition. It stays, so that processes with different shardings do not undo each other's work.
    agreed: Mutex<HashMap<Arc<str>, Sharding>>,
    /// The partitions and shards whose stored sharding was compared with the agreed one.
    compared: Mutex<HashSet<(Arc<str>, usize)>>,
    /// The partitions in which a checkpoint shows that messages have moved.
    moved: Mutex<HashSet<Arc<str>>>,
    /// One keeper at a time reads all shards. It leaves the last poll of each partition to the others.
    snapshots: tokio::sync::Mutex<HashMap<Arc<str>, Snapshot>>,
    snapshots_started: AtomicU64,
    /// How often partitions were prepared.
    migrations: AtomicU64,
}

struct Snapshot {
    number: u64,
    checkpoints: Vec<Checkpoint>,
}

impl Resharding {
    pub(super) fn new(shards: Arc<ShardSet>) -> Self {
        Self {
            shards,
            agreed: Mutex::default(),
            compared: Mutex::default(),
            moved: Mutex::default(),
            snapshots: tokio::sync::Mutex::default(),
            snapshots_started: AtomicU64::new(0),
            migrations: AtomicU64::new(0),
        }
    }

    /// Returns a partition's sharding, if a shard with these checkpoints is ready for it.
    pub(super) fn ready_sharding(
        &self,
        shard: &ShardContext,
        stored: &[Checkpoint],
        partition: &Arc<str>,
    ) -> Option<Sharding> {
        self.detect_move(stored, partition);
        let last = latest_sharding(stored, partition);
        let own = self.shards.sharding_after(last.unwrap_or_default());
        // The shard that has found no change may be a restored one.
        let is_agreed = self.agreed.lock().contains_key(partition);
        let is_first_comparison = is_agreed && self.compared.lock().insert((Arc::clone(partition), shard.index));
        // Without a checkpoint, this may be a new shard.
        if last.map_or(own.shards == 1, |last| last == own || is_first_comparison) {
            self.require_sharding(partition, own);
        }
        let sharding = *self.agreed.lock().get(partition)?;
        of_partition(stored, partition)
            .all(|row| row.sharding.epoch >= sharding.epoch)
            .then_some(sharding)
    }

    fn detect_move(&self, stored: &[Checkpoint], partition: &Arc<str>) {
        // A partition's first start with several shards is an epoch too, but no move.
        let shows_move = |row: &Checkpoint| row.sharding.epoch > 1 || row.shards_since.iter().any(|since| *since > 0);
        if of_partition(stored, partition).any(shows_move) {
            self.moved.lock().insert(Arc::clone(partition));
        }
    }

    /// Reports a [ready](Self::ready_sharding) shard that has no checkpoint, although a move has left each shard with one. Cancel safe.
    pub(super) async fn check_missing_checkpoint(&self, shard: &ShardContext, partition: &str) -> Result<(), Failure> {
        let has_moved = self.moved.lock().contains(partition);
        // Another keeper may have given a new shard its checkpoint since the caller has looked.
        if has_moved && latest_sharding(&shard.table().await?.checkpoints()?, partition).is_none() {
            report_missed_move(shard, partition);
        }
        Ok(())
    }

    /// Makes shards with an earlier sharding wait until they are [prepared](Self::migrate_checkpoints).
    fn require_sharding(&self, partition: &Arc<str>, sharding: Sharding) {
        let mut agreed = self.agreed.lock();
        let agreed = agreed.entry(Arc::clone(partition)).or_insert(sharding);
        agreed.epoch = agreed.epoch.max(sharding.epoch);
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        let mut next = self.shards.sharding_after(last);
        next.epoch = last.epoch.saturating_add(1);
        self.require_sharding(partition, next);
    }

    /// Returns the checkpoints of all shards for a partition, as far as they belong to their records and to the log. Returns
    /// `None` if a keeper has yet to create its own, or to carry it over. Cancel safe.
    pub(super) async fn verified_checkpoints(
        &self,
        log: &LogReader,
        partition: &Arc<str>,
    ) -> Result<Option<Vec<Checkpoint>>, Failure> {
        // Any poll will do that begins after the deliveries have arrived.
        let first_valid = self.snapshots_started.load(Ordering::SeqCst);
        let mut snapshots = self.snapshots.lock().await;
        if let Some(snapshot) = snapshots
            .get(partition)
            .filter(|snapshot| first_valid <= snapshot.number)
        {
            return Ok(Some(snapshot.checkpoints.clone()));
        }
        let number = self.snapshots_started.fetch_add(1, Ordering::SeqCst);
        let (shards, mut checkpoints) = (AllShards::read(&self.shards).await?, Vec::new());
        for (shard, table) in &shards.tables {
            let is_ready = self.ready_sharding(shard, &shards.stored, partition).is_some();
            let Some(stored) = table.checkpoint(&log.subscription, partition)?.filter(|_| is_ready) else {
                return Ok(None);
            };
            checkpoints.extend(verified_checkpoint(log, &stored).await?);
        }
        let snapshot = Snapshot {
            number,
            checkpoints: checkpoints.clone(),
        };
        snapshots.insert(Arc::clone(partition), snapshot);
        Ok(Some(checkpoints))
    }

    /// Makes all shards [ready](Self::ready_sharding) for a partition, unless another call may have done that meanwhile. It does the
    /// same for the `others` where that works, because each attempt reads all shards. Cancel safe.
    pub(super) async fn migrate_checkpoints(
        &self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        let migrations_before = self.migrations.load(Ordering::SeqCst);
        let _guard = self.snapshots.lock().await;
        if migrations_before < self.migrations.load(Ordering::SeqCst) {
            return Ok(());
        }
        for _ in 0..MAX_ATTEMPTS {
            let stored = shard.table().await?.checkpoints()?;
            let is_ready = |partition: &Arc<str>| self.ready_sharding(shard, &stored, partition).is_some();
            if is_ready(partition) {
                self.migrations.fetch_add(1, Ordering::SeqCst);
                return Ok(());
            }
            let mut shards = AllShards::read(&self.shards).await?;
            let others = others.iter().filter(|other| *other != partition && !is_ready(other));
            for current in [partition].into_iter().chain(others).collect::<Vec<_>>() {
                self.detect_move(&shards.stored, current);
                let min_epoch = self.agreed.lock().get(current).map_or(0, |agreed| agreed.epoch);
                match shards.agree(shard, log, current, min_epoch).await {
                    Ok(sharding) => sharding
                        .into_iter()
                        .for_each(|sharding| self.require_sharding(current, sharding)),
                    Err(Failure::Log(_)) if current != partition => break,
                    Err(failure) => return Err(failure),
                }
            }
        }
        let text = "the checkpoints cannot be carried over to other shards, because they keep changing; connect each shard to one \
                    primary";
        Err(Error::new(ErrorKind::Conflict, text).into())
    }
}
