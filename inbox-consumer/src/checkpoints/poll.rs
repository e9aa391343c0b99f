//! [`ShardPoll`]: one look at the database and the broker, which all partitions of a keeper share.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use inbox_core::for_consumers::{CheckpointTable, DatabaseName, GroupNotes};
use inbox_core::{Checkpoint, MessageId, Result};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use super::evidence::{CommitTicket, Seal, notes, required_seal_time};
use super::servers::{Failure, ShardContext};
use super::shards::PeerCheck;
use crate::broker::LogProgress;

pub(super) struct ShardPoll<'s> {
    shard: &'s ShardContext,
    seal: &'s Seal,
    /// By the store's clock.
    pub(super) now: SystemTime,
    pub(super) polled_at: Instant,
    /// How often the broker has not answered in time so far.
    pub(super) broker_timeouts: u64,
    pub(super) timeline: String,
    pub(super) notes: GroupNotes,
    pub(super) database_name: Option<DatabaseName>,
    /// The commits from before this round.
    pub(super) commit_ticket: CommitTicket,
    pub(super) progress: BTreeMap<Arc<str>, LogProgress>,
    pub(super) peer_check: PeerCheck<'s>,
    /// By partition.
    stored: BTreeMap<String, Vec<Checkpoint>>,
    sealed_at: Option<SystemTime>,
    kept_since: OnceCell<Option<SystemTime>>,
    /// The partitions take turns, so that they need only one connection.
    table: Mutex<CheckpointTable<'s>>,
}

impl<'s> ShardPoll<'s> {
    /// The `progress` must be later than the `table`. A commit that was acknowledged before it is then in that database, or
    /// the next write fails.
    pub(super) fn new(
        shard: &'s ShardContext,
        seal: &'s Seal,
        table: CheckpointTable<'s>,
        progress: Vec<LogProgress>,
        broker_timeouts: u64,
        peer_check: PeerCheck<'s>,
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
            peer_check,
            stored,
            sealed_at,
            kept_since: OnceCell::new(),
            table: Mutex::new(table),
        })
    }

    /// Returns the checkpoints of all subscriptions in a partition.
    pub(super) fn stored(&self, partition: &str) -> &[Checkpoint] {
        self.stored.get(partition).map_or(&[], Vec::as_slice)
    }

    /// Returns the checkpoints of each partition, including partitions that other clients read.
    pub(super) fn stored_by_partition(&self) -> impl Iterator<Item = &[Checkpoint]> {
        self.stored.values().map(Vec::as_slice)
    }

    /// Returns the partitions that this client reads.
    pub(super) fn partitions(&self) -> impl Iterator<Item = &Arc<str>> {
        let current = self.progress.values().filter(|progress| !progress.is_over);
        current.map(|progress| &progress.partition)
    }

    /// Returns a time since which no record was deleted, as far as the notes know.
    pub(super) fn kept_since_from_notes(&self) -> Option<SystemTime> {
        notes::kept_since(self.shard, &self.notes, self.now)
    }

    /// The same after a look at the canaries. Cancel safe, as are all other methods.
    pub(super) async fn kept_since(&self) -> Result<Option<SystemTime>> {
        let compute = async || {
            let notes = notes::without_deleted_canaries(self.shard, self.notes.clone(), self.now).await?;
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

    /// Returns a time that the seal was given after some commits.
    pub(super) async fn advance_seal(&self, commit_ticket: CommitTicket) -> Result<SystemTime, Failure> {
        self.seal
            .advance(commit_ticket, self.shard, self.now, self.sealed_at)
            .await
    }

    /// Returns `false` if the row has changed since this round, or the database has another timeline.
    pub(super) async fn write(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.write(checkpoint).await
    }

    pub(super) async fn remove(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.remove(checkpoint).await
    }
}
