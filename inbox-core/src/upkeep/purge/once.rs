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
    /// After a consumer has crashed, `older_than` is measured back from the time of the crash, because recovery needs
    /// those records. See [`purge_delay`](Self::purge_delay).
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
        // Ignore errors in reading the checkpoints. A read replica may reject that read, but can still count records.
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
            // Reset the checkpoints first. Otherwise, a consumer could mistake the deleted records for lost commits and
            // reprocess their messages.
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

    /// Returns the extra time for which purges currently keep the group's records, beyond the requested retention
    /// period. Cancel safe.
    ///
    /// A consumer needs the records to check messages that its checkpoint does not mark as finished yet: those after an
    /// [open](crate::Checkpoint::is_open) checkpoint, and [unsurveyed](crate::Checkpoint::unsurveyed) ones. Purges
    /// therefore measure the retention period back from the oldest such checkpoint until it is released. [You can
    /// release it](Self::release_checkpoints), and a purge does so once the checkpoint has not advanced for three
    /// retention periods while the group was active.
    ///
    /// Without unsurveyed positions, the delay is a few seconds while consumers are running, and zero after a clean
    /// shutdown.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`checkpoints`](Self::checkpoints), except [`ErrorKind::Denied`].
    pub async fn purge_delay(&self) -> Result<Duration> {
        let shards = Shards::of(self.store());
        Ok(checkpoint_delay(&tables(&shards, &self.group).await?))
    }

    /// Runs one purge step and advances `purge.cursor`. `delay` computes, from the group's checkpoints, how much to add
    /// to the retention period for this step.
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
        // If the step deleted nothing and the cursor did not move, the remaining old records are locked. Leave them to
        // the next purge.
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
        // If access to the checkpoints is denied, purge without waiting for them. Consumers detect this, because the
        // purge also deletes their canaries (marker records).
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

/// Releases checkpoints that have been stalled for too long, and logs a warning for each. Otherwise, a single stuck
/// checkpoint could block purges forever in an active group.
async fn release_stalled(table: &mut CheckpointTable<'_>, group: &ConsumerGroup, retention: Duration) -> Result<()> {
    let released = match table.release_stalled(retention).await {
        // Without write access to the checkpoints, we cannot release any. Purges keep waiting, and warn about the
        // checkpoint after a day.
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
