//! Operator methods that list, release and reset checkpoints, and the checkpoint side of `forget`.

use std::mem;
use std::time::Duration;

use super::shards::{Shards, none_if_missing, read_table};
use super::{Checkpoint, CheckpointTable};
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::{ConsumerGroup, MessageId};
use crate::store::{Checkpoints, InboxStore};

/// The maximum number of compare-and-swap attempts when running consumers keep writing the same rows.
const ATTEMPTS: usize = 20;

/// # For operators: checkpoints
impl<S: InboxStore> Inbox<S> {
    /// Returns the group's checkpoints, sorted by subscription and partition. The list is empty if the store does not
    /// support checkpoints or the database has no checkpoint table. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints::read_checkpoints`](crate::Checkpoints::read_checkpoints).
    pub async fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        let shards = Shards::of(self.store());
        let mut all = Vec::new();
        for shard in shards.all() {
            if let Some(table) = none_if_missing(CheckpointTable::read(shard, &self.group).await)? {
                all.extend(table.checkpoints()?);
            }
        }
        all.sort_by(|a, b| (&a.subscription, &a.partition).cmp(&(&b.subscription, &b.partition)));
        Ok(all)
    }

    /// Makes purges [stop waiting](Self::purge_delay) for the group's checkpoints that no consumer has updated for
    /// `older_than`. Returns the number of checkpoints that were released in this way.
    ///
    /// Purges keep the records of messages that a checkpoint does not list as finished yet. After you stop reading a
    /// topic or rename a subscription, its checkpoint never catches up, so release it.
    ///
    /// A replay still skips the messages that a released checkpoint marks as finished. Once the records of the other
    /// messages are purged, a replay makes those messages dead letters. **Without checkpoints, it processes them
    /// again.** If a consumer resumes the checkpoint, purges wait for it again.
    ///
    /// If you drop the future, only some checkpoints may be released.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`reset_checkpoints`](Self::reset_checkpoints).
    pub async fn release_checkpoints(&self, older_than: Duration) -> Result<usize> {
        let shards = Shards::of(self.store());
        let mut released = 0;
        for shard in shards.all() {
            released += release(shard, &self.group, older_than).await?;
        }
        Ok(released)
    }

    /// Deletes the group's checkpoints, and returns how many were deleted. **A replay then reprocesses every message
    /// whose record has been purged**, and commits that were lost before the reset go undetected.
    ///
    /// Running consumers start new checkpoints at their current positions. If you drop the future, some checkpoints may
    /// remain.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Checkpoints`](crate::Checkpoints), and [`ErrorKind::Conflict`] if consumers keep
    /// changing a checkpoint faster than it can be deleted.
    pub async fn reset_checkpoints(&self) -> Result<usize> {
        self.reset_checkpoints_of(&self.group).await
    }

    pub(crate) async fn reset_checkpoints_of(&self, group: &ConsumerGroup) -> Result<usize> {
        let shards = Shards::of(self.store());
        let mut count = 0;
        // Read every shard first, so that an unavailable shard fails the reset before we have changed the others.
        shards.tables(group).await?;
        for shard in shards.all() {
            count += reset(shard, group).await?;
        }
        Ok(count)
    }

    /// Stores a "do not skip" mark for a message that [`forget`](Self::forget) allows to run again. Without the mark, a
    /// checkpoint that lists the message as finished would skip its next delivery.
    ///
    /// We store the mark in every shard, because the message may be routed to any of them, and a shard can inherit
    /// another's checkpoints.
    pub(crate) async fn mark_forgotten(&self, id: MessageId) -> Result<()> {
        let shards = Shards::of(self.store());
        let tables = shards.tables(&self.group).await?;
        if tables.iter().all(|table| table.checkpoint_names().is_empty()) {
            return Ok(());
        }
        for table in &tables {
            mark_forgotten(table, id).await?;
        }
        Ok(())
    }
}

async fn release(shard: &dyn Checkpoints, group: &ConsumerGroup, older_than: Duration) -> Result<usize> {
    let mut released = 0;
    for _ in 0..ATTEMPTS {
        let Some(mut table) = read_table(shard, group).await? else {
            return Ok(released);
        };
        let stale = table
            .blocking_purge()
            .filter(|(_, checkpoint)| table.age_of(checkpoint.last_active_at()) >= older_than);
        let stale: Vec<String> = stale.map(|(name, _)| name.clone()).collect();
        if stale.is_empty() {
            return Ok(released);
        }
        for name in stale {
            released += usize::from(table.release(name).await?);
        }
    }
    Err(contention_error())
}

async fn reset(shard: &dyn Checkpoints, group: &ConsumerGroup) -> Result<usize> {
    let Some(first) = read_table(shard, group).await? else {
        return Ok(0);
    };
    // List the parts before deleting anything. Parts that appear later may belong to new checkpoints, and must be kept.
    let parts = first.all_parts().await?;
    let mut remaining = first.checkpoint_names();
    let count = remaining.len();
    for _ in 0..ATTEMPTS {
        let Some(mut table) = read_table(shard, group).await? else {
            return Ok(0);
        };
        for name in mem::take(&mut remaining) {
            if !table.reset(name.clone()).await? {
                remaining.push(name);
            }
        }
        if remaining.is_empty() {
            return table.delete_parts(&parts).await.map(|()| count);
        }
    }
    Err(contention_error())
}

async fn mark_forgotten(table: &CheckpointTable<'_>, id: MessageId) -> Result<()> {
    for _ in 0..ATTEMPTS {
        if table.set_forgotten(id, true).await? {
            return Ok(());
        }
    }
    Err(contention_error())
}

/// Turns a permission error from the checkpoint table into a warning, so that a database user without access to that
/// table can still forget and purge records.
pub(crate) fn warn_if_denied<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::Denied => {
            let error = format!("{error:#}");
            tracing::warn!(
                code = "checkpoint_change_denied",
                error,
                help = "Act only if they should run again, with a database user who can write to `inbox_checkpoints`. \
                        After `inbox forget`, repeat it unless the message has run again. After a purge, run `inbox \
                        checkpoints reset`, because another purge would also delete newer records.",
                "no permission to update the checkpoints while deleting records; those messages will still be skipped \
                 in a replay"
            );
            Ok(())
        }
        result => result.map(drop),
    }
}

fn contention_error() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "the checkpoints keep changing; try again, or stop the group's consumers",
    )
}
