//! [`ShardPoll`]: one read of a shard's checkpoint table and of the broker's progress, shared by all partitions.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use inbox_core::for_consumers::{CheckpointTable, DatabaseName, GroupNotes};
use inbox_core::{Checkpoint, MessageId, Result};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use super::evidence::{CommitTicket, Seal, notes, required_seal_time};
use super::servers::{Failure, ShardContext};
use super::shards::PeerCheckpoints;
use crate::broker::LogProgress;

pub(super) struct ShardPoll<'s> {
    shard: &'s ShardContext,
    seal: &'s Seal,
    /// When the checkpoint table was read, by the store's clock.
    pub(super) now: SystemTime,
    pub(super) polled_at: Instant,
    /// How many requests for the broker's progress have failed so far, or took so long that the broker could have
    /// restarted unnoticed in the meantime.
    pub(super) broker_timeouts: u64,
    pub(super) timeline: String,
    pub(super) notes: GroupNotes,
    pub(super) database_name: Option<DatabaseName>,
    /// Taken during this poll, so every commit that completed before the poll is older than the ticket. Pass it to
    /// [`advance_seal`](Self::advance_seal).
    pub(super) commit_ticket: CommitTicket,
    pub(super) progress: BTreeMap<Arc<str>, LogProgress>,
    pub(super) peers: Mutex<PeerCheckpoints<'s>>,
    /// The stored checkpoints, by partition.
    stored: BTreeMap<String, Vec<Checkpoint>>,
    sealed_at: Option<SystemTime>,
    kept_since: OnceCell<Option<SystemTime>>,
    /// The mutex serializes the partitions' requests, so that together they need only one database connection.
    table: Mutex<CheckpointTable<'s>>,
}

impl<'s> ShardPoll<'s> {
    /// Combines a read of the checkpoint table with the broker's progress.
    ///
    /// The caller must read `table` first and `progress` second. If the database fails over between the two reads,
    /// `progress` may show acks for commits that the failover has lost. The next checkpoint write then fails its
    /// compare-and-swap, because `table` predates the failover, so we do not mark those messages as finished.
    pub(super) fn new(
        shard: &'s ShardContext,
        seal: &'s Seal,
        table: CheckpointTable<'s>,
        progress: Vec<LogProgress>,
        broker_timeouts: u64,
        peers: PeerCheckpoints<'s>,
    ) -> Result<Self> {
        let (checkpoints, mut stored) = (table.checkpoints()?, BTreeMap::<_, Vec<_>>::new());
        let sealed_at = required_seal_time(&checkpoints);
        for checkpoint in checkpoints {
            stored.entry(checkpoint.partition.clone()).or_default().push(checkpoint);
        }
        let by_name = |progress: LogProgress| (Arc::clone(&progress.partition), progress);
        Ok(Self {
            shard,
            seal,
            now: table.now(),
            polled_at: Instant::now(),
            broker_timeouts,
            timeline: table.timeline().into(),
            notes: table.notes()?,
            database_name: table.database_name()?,
            commit_ticket: seal.ticket(),
            progress: progress.into_iter().map(by_name).collect(),
            peers: Mutex::new(peers),
            stored,
            sealed_at,
            kept_since: OnceCell::new(),
            table: Mutex::new(table),
        })
    }

    /// Returns all stored checkpoints of a partition. That includes those of other subscriptions, and
    /// [archives](crate::checkpoints::ledger::Ledger::to_archive).
    pub(super) fn stored(&self, partition: &str) -> &[Checkpoint] {
        self.stored.get(partition).map_or(&[], Vec::as_slice)
    }

    /// Returns the checkpoints of each partition, including partitions that other clients read.
    pub(super) fn stored_by_partition(&self) -> impl Iterator<Item = &[Checkpoint]> {
        self.stored.values().map(Vec::as_slice)
    }

    /// Returns the partitions that are currently assigned to this client.
    pub(super) fn partitions(&self) -> impl Iterator<Item = &Arc<str>> {
        let current = self.progress.values().filter(|progress| !progress.is_over);
        current.map(|progress| &progress.partition)
    }

    /// Like [`kept_since`](Self::kept_since), returns a time since which no record has been purged, but without
    /// querying the store. Uses the [notes](GroupNotes) as last written, so it can miss a recent purge.
    pub(super) fn kept_since_from_notes(&self) -> Option<SystemTime> {
        notes::kept_since(self.shard, &self.notes, self.now)
    }

    /// Returns a time since which no record has been purged, judging by the
    /// [canaries](inbox_core::for_consumers::Canary) that still exist.
    ///
    /// The result is cached for this poll. Like every method of `ShardPoll`, this is cancel safe.
    pub(super) async fn kept_since(&self) -> Result<Option<SystemTime>> {
        let compute = async || {
            let mut notes = self.notes.clone();
            notes::prune_canaries(self.shard, &mut notes, self.now).await?;
            Ok(notes::kept_since(self.shard, &notes, self.now))
        };
        self.kept_since.get_or_try_init(compute).await.copied()
    }

    pub(super) async fn forgotten(&self) -> Result<HashSet<MessageId>> {
        self.table.lock().await.forgotten().await
    }

    pub(super) async fn reset_at(&self, partition: &str) -> Option<u64> {
        self.table.lock().await.reset_at(partition)
    }

    /// Advances the [seal](Seal), unless an update has already done so since `commit_ticket` was taken. Returns the
    /// seal's timestamp, which the caller stores in the checkpoint.
    ///
    /// The seal must advance after the commits. Suppose that we advanced it, took a backup, and only then committed
    /// message 7. If a checkpoint listed 7 with that timestamp, restoring the backup's records would lose 7, and the
    /// seal would still match the checkpoint.
    pub(super) async fn advance_seal(&self, commit_ticket: CommitTicket) -> Result<SystemTime, Failure> {
        self.seal
            .advance(commit_ticket, self.shard, self.now, self.sealed_at)
            .await
    }

    /// Writes a checkpoint by compare-and-swap. Returns `false` if, since this poll, someone else has changed the row
    /// or the database may have lost commits, as in a failover.
    pub(super) async fn write(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.write(checkpoint).await
    }

    pub(super) async fn remove(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.remove(checkpoint).await
    }
}
