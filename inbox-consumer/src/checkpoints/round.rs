//! [`Round`]: one look at the database and the broker, which all partitions of a keeper share.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use inbox_core::for_consumers::{CheckpointTable, DatabaseName, GroupNotes};
use inbox_core::{Checkpoint, MessageId, Result};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use super::evidence::{Seal, Ticket, newest_time, notes};
use super::servers::{Failure, Site};
use super::shards::Hearing;
use crate::broker::LogProgress;

pub(super) struct Round<'s> {
    site: &'s Site,
    seal: &'s Seal,
    /// By the store's clock.
    pub(super) now: SystemTime,
    pub(super) ended_at: Instant,
    /// How often the broker has not answered in time so far.
    pub(super) silences: u64,
    pub(super) timeline: String,
    pub(super) notes: GroupNotes,
    pub(super) name: Option<DatabaseName>,
    /// The commits from before this round.
    pub(super) commits: Ticket,
    pub(super) progress: BTreeMap<Arc<str>, LogProgress>,
    pub(super) hearing: Hearing<'s>,
    /// By partition.
    stored: BTreeMap<String, Vec<Checkpoint>>,
    sealed_at: Option<SystemTime>,
    kept_since: OnceCell<Option<SystemTime>>,
    /// The partitions take turns, so that they need only one connection.
    table: Mutex<CheckpointTable<'s>>,
}

impl<'s> Round<'s> {
    /// The `progress` must be later than the `table`. A commit that was acknowledged before it is then in that database, or
    /// the next write fails.
    pub(super) fn new(
        site: &'s Site,
        seal: &'s Seal,
        table: CheckpointTable<'s>,
        progress: Vec<LogProgress>,
        silences: u64,
        hearing: Hearing<'s>,
    ) -> Result<Self> {
        let (all, mut stored) = (table.checkpoints()?, BTreeMap::<_, Vec<_>>::new());
        let sealed_at = newest_time(&all);
        for checkpoint in all {
            stored.entry(checkpoint.partition.clone()).or_default().push(checkpoint);
        }
        let by_name = |progress: LogProgress| (Arc::clone(&progress.partition), progress);
        Ok(Self {
            site,
            seal,
            now: table.now(),
            ended_at: Instant::now(),
            silences,
            timeline: table.timeline().into(),
            notes: table.notes()?,
            name: table.database_name()?,
            commits: seal.ticket(),
            progress: progress.into_iter().map(by_name).collect(),
            hearing,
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
    pub(super) fn noted_kept_since(&self) -> Option<SystemTime> {
        notes::kept_since(self.site, &self.notes, self.now)
    }

    /// The same after a look at the canaries. Cancel safe, as are all other methods.
    pub(super) async fn kept_since(&self) -> Result<Option<SystemTime>> {
        let look = async || {
            let notes = notes::current(self.site, self.notes.clone(), self.now).await?;
            Ok(notes::kept_since(self.site, &notes, self.now))
        };
        self.kept_since.get_or_try_init(look).await.copied()
    }

    pub(super) async fn forgotten(&self) -> Result<HashSet<MessageId>> {
        self.table.lock().await.forgotten().await
    }

    pub(super) async fn reset_at(&self, partition: &str) -> Option<u64> {
        self.table.lock().await.reset_at(partition)
    }

    /// Returns a time that the seal was given after some commits.
    pub(super) async fn seal_after(&self, commits: Ticket) -> Result<SystemTime, Failure> {
        self.seal.after(commits, self.site, self.now, self.sealed_at).await
    }

    /// Returns `false` if the row has changed since this round, or the database has another timeline.
    pub(super) async fn write(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.write(checkpoint).await
    }

    pub(super) async fn remove(&self, checkpoint: &Checkpoint) -> Result<bool> {
        self.table.lock().await.remove(checkpoint).await
    }
}
