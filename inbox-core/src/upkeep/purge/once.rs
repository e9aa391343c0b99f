//! [`Inbox::purge`]: deletes old records in steps, but keeps those that a checkpoint still needs.

use std::time::Duration;

use crate::checkpoints::operators::warn_if_denied;
use crate::checkpoints::shards::Shards;
use crate::checkpoints::{CheckpointTable, StallReason};
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::ConsumerGroup;
use crate::store::Upkeep;
use crate::store::types::{Purge, Purged};
use crate::telemetry::meter;

/// # For applications: purging once
impl<S: Upkeep> Inbox<S> {
    /// Deletes this group's records that are older than `older_than`, and returns the number of deleted records. To do
    /// this regularly, use [`purge_every`](Self::purge_every).
    ///
    /// See [`Purge::older_than`](field@Purge::older_than) for how long to keep records. The records are deleted in
    /// small steps, so consumers can claim messages at the same time. If you drop the future, finished steps are not
    /// undone.
    ///
    /// After a consumer has crashed, the age counts back from then. See [`purge_delay`](Self::purge_delay).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `older_than` is zero. That would delete all records, and redelivered
    /// messages would be processed again. If this is what you want, pass [`Purge::everything`] to
    /// [`purge_with`](Self::purge_with).
    ///
    /// Also returns the errors of [`Upkeep::purge`]. Records that were deleted before the error stay deleted.
    pub async fn purge(&self, older_than: Duration) -> Result<u64> {
        self.purge_with(Purge::older_than(older_than), |_| ()).await
    }

    /// Returns the number of records that [`purge`](Self::purge) would delete now.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::count_old`].
    pub async fn count_old(&self, older_than: Duration) -> Result<u64> {
        // Count without the delay if the checkpoints cannot be read, because a replica can still count records.
        let older_than = older_than.saturating_add(self.purge_delay().await.unwrap_or_default());
        self.store.count_old(&self.group, older_than).await
    }

    /// Like [`purge`](Self::purge), with more options. Calls `progress` after each step with the totals so far.
    ///
    /// If `purge` has no group, it applies to this inbox's own group.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`purge`](Self::purge).
    pub async fn purge_with(&self, purge: Purge, mut progress: impl FnMut(Purged)) -> Result<u64> {
        let mut purge = self.validate_purge(purge)?;
        if purge.everything {
            // Reset the checkpoints first, so that no consumer takes the deleted records for lost commits.
            warn_if_denied(
                self.reset_checkpoints_of(purge.group.as_ref().unwrap_or(&self.group))
                    .await,
            )?;
        }
        self.warn_if_checkpoint_abandoned(purge.group.as_ref().unwrap_or(&self.group))
            .await;
        let mut removed = 0;
        loop {
            let step = self.purge_step(&mut purge, checkpoint_delay).await?;
            removed += step.removed;
            progress(Purged::new(removed, step.more));
            if !step.more {
                return Ok(removed);
            }
        }
    }

    /// Returns how much longer than asked a purge keeps the group's records now. Cancel safe.
    ///
    /// A consumer checks the messages after an [open](crate::Checkpoint::is_open) checkpoint by their records, and also
    /// the [unsurveyed](crate::Checkpoint::unsurveyed) ones. So purges count back from the oldest such checkpoint,
    /// until it is released: by [you](Self::release_checkpoints), or by a purge after it has not advanced for three
    /// retentions while the group was at work. Without unsurveyed positions, this is a few seconds while consumers run,
    /// and zero after they have stopped cleanly.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`checkpoints`](Self::checkpoints), except [`ErrorKind::Denied`].
    pub async fn purge_delay(&self) -> Result<Duration> {
        let shards = Shards::of(self.store());
        Ok(checkpoint_delay(&tables(&shards, &self.group).await?))
    }

    /// Runs one step, which keeps records longer than `purge` says by the `delay` for its checkpoints, and moves its
    /// cursor.
    pub(super) async fn purge_step(
        &self,
        purge: &mut Purge,
        delay: impl FnOnce(&[CheckpointTable<'_>]) -> Duration,
    ) -> Result<Purged> {
        let group = purge.group.as_ref().unwrap_or(&self.group);
        let mut delayed = purge.clone();
        delayed.follows_cursors = true;
        if !purge.everything {
            let shards = Shards::of(self.store());
            let mut tables = tables(&shards, group).await?;
            for table in &mut tables {
                release_stalled(table, group, purge.older_than).await?;
            }
            delayed.older_than = purge.older_than.saturating_add(delay(&tables));
        }
        let mut step = self.store.purge(&delayed).await?;
        meter::purged(group, step.removed);
        // Without any progress, the remaining old records are locked. The next purge deletes them.
        step.more &= step.removed > 0 || step.cursor.is_some_and(|cursor| Some(cursor) != purge.cursor);
        purge.cursor = step.cursor;
        Ok(step)
    }

    /// Selects this inbox's group if `purge` has no group. Returns an error if `purge` would delete all records.
    pub(super) fn validate_purge(&self, mut purge: Purge) -> Result<Purge> {
        if purge.older_than.is_zero() && !purge.everything {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a retention of zero would delete all records, and redelivered messages would be processed again; keep \
                 records for longer than the broker can redeliver a message, or use `Purge::everything`",
            ));
        }
        purge.group.get_or_insert_with(|| self.group.clone());
        Ok(purge)
    }
}

async fn tables<'s>(shards: &'s Shards<'_>, group: &'s ConsumerGroup) -> Result<Vec<CheckpointTable<'s>>> {
    match shards.tables(group).await {
        // Purge without checkpoints. Consumers notice this, because their marker records, the canaries, disappear.
        Err(error) if error.kind() == ErrorKind::Denied => Ok(Vec::new()),
        tables => tables,
    }
}

pub(super) fn checkpoint_delay(tables: &[CheckpointTable<'_>]) -> Duration {
    let delays = tables.iter().filter_map(|table| {
        let oldest = table
            .blocking_purge()
            .filter_map(|(_, checkpoint)| checkpoint.purge_limit())
            .min()?;
        Some(table.age_of(oldest))
    });
    delays.max().unwrap_or_default()
}

/// Keeps one checkpoint from stopping all purges of a group that is at work.
async fn release_stalled(table: &mut CheckpointTable<'_>, group: &ConsumerGroup, retention: Duration) -> Result<()> {
    let released = match table.release_stalled(retention).await {
        // A user without the privilege releases nothing. The purge keeps waiting, and warns of that after a day.
        Err(error) if error.kind() == ErrorKind::Denied => Vec::new(),
        released => released?,
    };
    for (checkpoint, stall_reason) in released {
        let reason = match stall_reason {
            StallReason::NoConsumer => "no consumer reads its partition",
            StallReason::Gap | StallReason::Survey => "its consumer cannot read the log again",
        };
        tracing::warn!(
            %group, subscription = checkpoint.subscription, partition = checkpoint.partition, reason,
            "a checkpoint has not advanced for three retentions, so purges no longer wait for it; a replay can repeat the \
             messages that it does not cover"
        );
    }
    Ok(())
}
