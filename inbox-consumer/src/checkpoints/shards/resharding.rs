//! [`Resharding`]: migrates checkpoints to a new shard configuration ([`Sharding`]) when the number of shards or the
//! `shard_version` changes.
//!
//! Shard A [lists shard B's messages as finished too](super), assuming that B has processed them. If B has lost one of
//! them and the new configuration routes it to A, A would wrongly skip it. A checkpoint does not record which entries
//! are assumptions.
//!
//! Before we route any message of a partition differently, we therefore migrate its checkpoints in two steps:
//!
//! 1. Roll every checkpoint back, so that it lists as finished only what all shards list as finished. New shards start
//!    from this [agreement](super::agreement) too.
//! 2. Store the new configuration in every checkpoint.
//!
//! A crash or a restore can leave one checkpoint with the old configuration. We migrate it later in the same way.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};
use parking_lot::Mutex;

use super::all_shards::{AllShards, latest_sharding, of_partition, report_missed_move, verified_checkpoint};
use super::shard_set::ShardSet;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};

/// How many times we try to migrate the checkpoints to a new shard configuration. An attempt fails if another task or
/// process writes one of them at the same time.
const MAX_ATTEMPTS: usize = 20;

/// Tracks which shard configuration each partition's checkpoints use, and migrates them when it changes. The
/// checkpointer tasks of all shards share one instance.
pub(crate) struct Resharding {
    shards: Arc<ShardSet>,
    /// The shard configuration that this process uses for each partition. We keep an entry even if another process
    /// later migrates the checkpoints to different shard settings. If we started over, the two processes would keep
    /// migrating the checkpoints back and forth.
    agreed: Mutex<HashMap<Arc<str>, Sharding>>,
    /// The (partition, shard index) pairs for which we have already checked whether the shard stores a newer
    /// configuration than `agreed`. The first shard to set `agreed` may have been restored from an old backup, so each
    /// shard gets one chance to correct it.
    compared: Mutex<HashSet<(Arc<str>, usize)>>,
    /// The partitions for which some checkpoint shows that messages have moved between shards.
    moved: Mutex<HashSet<Arc<str>>>,
    /// For each partition, a cached copy of all shards' checkpoints, which the shards' tasks share. The lock is held
    /// while refreshing a copy or migrating checkpoints, so only one task at a time does either.
    snapshots: tokio::sync::Mutex<HashMap<Arc<str>, Snapshot>>,
    snapshots_started: AtomicU64,
    /// The number of completed checkpoint migrations. Lets a task detect that one finished while it was waiting for the
    /// `snapshots` lock.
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

    /// Returns the shard configuration to use for a partition. Returns `None` if this shard's `stored` checkpoints must
    /// first be migrated to the current configuration.
    pub(super) fn ready_sharding(
        &self,
        shard: &ShardContext,
        stored: &[Checkpoint],
        partition: &Arc<str>,
    ) -> Option<Sharding> {
        self.detect_move(stored, partition);
        let last = latest_sharding(stored, partition);
        let own = self.shards.sharding_after(last.unwrap_or_default());
        // We take the configuration in `agreed` from the first shard that gets here. If that shard was restored from an
        // old backup, it may have missed a resharding. Each shard therefore gets to update `agreed` once, in case it
        // knows of a later resharding.
        let is_agreed = self.agreed.lock().contains_key(partition);
        let is_first_comparison = is_agreed && self.compared.lock().insert((Arc::clone(partition), shard.index));
        // In a consumer with several shards, a shard that has no checkpoint must not decide the configuration. It may
        // have just been added, in which case it knows nothing about earlier reshardings.
        if last.map_or(own.shards == 1, |last| last == own || is_first_comparison) {
            self.require_sharding(partition, own);
        }
        let sharding = *self.agreed.lock().get(partition)?;
        of_partition(stored, partition)
            .all(|row| row.sharding.epoch >= sharding.epoch)
            .then_some(sharding)
    }

    fn detect_move(&self, stored: &[Checkpoint], partition: &Arc<str>) {
        // `epoch` counts changes of the shard configuration. The very first start with several shards already sets it
        // to 1, so only a higher value shows that messages have moved between shards. A nonzero `shards_since` shows
        // that too: it means that a shard was added after messages had been consumed.
        let shows_move = |row: &Checkpoint| row.sharding.epoch > 1 || row.shards_since.iter().any(|since| *since > 0);
        if of_partition(stored, partition).any(shows_move) {
            self.moved.lock().insert(Arc::clone(partition));
        }
    }

    /// Logs an error if the partition has been resharded, but `shard` has no checkpoint for it. A resharding gives
    /// every shard a checkpoint, so this shard was probably restored from an older backup.
    ///
    /// Call this only after [`ready_sharding`](Self::ready_sharding) has returned `Some`. Cancel safe.
    pub(crate) async fn check_missing_checkpoint(&self, shard: &ShardContext, partition: &str) -> Result<(), Failure> {
        let has_moved = self.moved.lock().contains(partition);
        // Read the table again before reporting. Another shard's task may have created this shard's checkpoint since
        // the caller found it missing.
        if has_moved && latest_sharding(&shard.table().await?.checkpoints()?, partition).is_none() {
            report_missed_move(shard, partition);
        }
        Ok(())
    }

    /// Raises the minimum epoch (count of reshardings) that a partition's checkpoints must have. A shard whose
    /// checkpoints are older waits until they are [migrated](Self::migrate_checkpoints).
    fn require_sharding(&self, partition: &Arc<str>, sharding: Sharding) {
        let mut agreed = self.agreed.lock();
        let agreed = agreed.entry(Arc::clone(partition)).or_insert(sharding);
        agreed.epoch = agreed.epoch.max(sharding.epoch);
    }

    /// Forces a resharding of the partition, as if the application had raised `shard_version`. Its checkpoints must
    /// then be migrated before they are used again. `last` is the shard configuration that they currently store.
    pub(crate) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        let mut next = self.shards.sharding_after(last);
        next.epoch = last.epoch.saturating_add(1);
        self.require_sharding(partition, next);
    }

    /// Reads the shards' checkpoints for a partition, and drops whatever we can no longer trust. Cancel safe.
    ///
    /// - If a shard's records were restored from an older backup without its checkpoint, the checkpoint is emptied.
    /// - If the broker has truncated its log or deleted recent messages, the checkpoints are cut back to the part that
    ///   we can still verify.
    /// - A checkpoint that describes an entirely different log is omitted.
    ///
    /// Returns `None` if a shard has yet to create or migrate its checkpoint.
    pub(super) async fn verified_checkpoints(
        &self,
        log: &LogReader,
        partition: &Arc<str>,
    ) -> Result<Option<Vec<Checkpoint>>, Failure> {
        // Another task may read the checkpoints while we wait for the lock. Reuse its result only if its read started
        // after this call did. An earlier read could have missed a recent database restore, and we would then skip
        // messages that the restore has lost.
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

    /// Migrates a partition's checkpoints in all shards to the current shard configuration. Retries until
    /// [`ready_sharding`](Self::ready_sharding) accepts them. May return early if another task has just migrated
    /// checkpoints, so call `ready_sharding` again afterward. Cancel safe.
    ///
    /// Each attempt has to read all shards anyway, so we also migrate the partitions in `others` where possible.
    pub(crate) async fn migrate_checkpoints(
        &self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        let migrations_before = self.migrations.load(Ordering::SeqCst);
        let _guard = self.snapshots.lock().await;
        // Another task finished a migration while we waited for the lock. It may have migrated our partition too, so
        // return and let the caller check again.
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
