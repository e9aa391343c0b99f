//! [`Inbox::purge`]: deletes old records in small steps, but keeps those that a consumer's checkpoint (its stored
//! progress) has not caught up with.

use std::time::Duration;

use super::seal::keep_seal;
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
    /// If a consumer has crashed, records are kept for longer: `older_than` counts back from the crash instead of from
    /// now. When the consumer restarts, it needs the records to find out which messages it had finished. See
    /// [`purge_delay`](Self::purge_delay).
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
        // `purge_delay` reads the checkpoint table, and a read replica may reject that read. The replica can still
        // count records, so ignore the error and assume no delay.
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
            // First reset the checkpoints, which track the offsets that the group has processed. Consumers compare
            // checkpoints with the records to detect a database restore. If the records vanished first, a consumer
            // could conclude that their effects were lost, and process the messages again.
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
    /// A checkpoint stores the offsets that the group has finished. For any other offset, only the message's record
    /// shows whether it was processed. A checkpoint therefore delays purges in two cases:
    ///
    /// - The checkpoint is [open](crate::Checkpoint::is_open): its consumer is running, or stopped with unfinished
    ///   messages.
    /// - The checkpoint has [unsurveyed](crate::Checkpoint::unsurveyed) offsets, whose records no consumer has checked
    ///   yet.
    ///
    /// Purges measure the retention period back from the oldest such checkpoint instead of from now. Without unsurveyed
    /// offsets, the delay is a few seconds while consumers are running, and zero after a clean shutdown.
    ///
    /// To stop a checkpoint from delaying purges, [release it](Self::release_checkpoints). A purge does that itself
    /// once the checkpoint has not advanced for three retention periods while the group was active.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`checkpoints`](Self::checkpoints), except [`ErrorKind::Denied`].
    pub async fn purge_delay(&self) -> Result<Duration> {
        let shards = Shards::of(self.store());
        Ok(checkpoint_delay(&tables(&shards, &self.group).await?))
    }

    /// Deletes one batch of old records, and advances `purge.cursor`.
    ///
    /// `delay` receives the group's checkpoints, and returns how much longer than `purge.older_than` to keep records.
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
            // A store that presents several shards as one has to keep their seals itself.
            if let [table] = &tables[..] {
                keep_seal(self.store(), group, table, &delayed).await?;
            }
        }
        let mut step = self.store.purge(&delayed).await?;
        meter::purged(group, step.removed);
        // If the step deleted nothing and the cursor did not move, other transactions must have locked the remaining
        // old records. Stop instead of spinning, and leave those records to the next purge.
        step.more &= step.removed > 0 || step.cursor.is_some_and(|cursor| Some(cursor) != purge.cursor);
        purge.cursor = step.cursor;
        Ok(step)
    }

    /// Selects this inbox's group if `purge` has no group. Rejects a retention period of zero, unless the caller
    /// explicitly chose `Purge::everything`.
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
        // Without permission to read the checkpoints, we cannot tell which old records consumers still need. Purge
        // anyway. Consumers periodically write dummy records, and notice the purge when one of those disappears.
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

/// Stops waiting for checkpoints that have not advanced for too long, and logs a warning for each.
///
/// Purges keep the records that a checkpoint (a partition's stored progress) has not caught up with. Without this
/// function, one stuck checkpoint would keep an active group's records from ever being purged.
async fn release_stalled(table: &mut CheckpointTable<'_>, group: &ConsumerGroup, retention: Duration) -> Result<()> {
    let released = match table.release_stalled(retention).await {
        // Without permission to write to the checkpoint table, we cannot release a stuck checkpoint, so it keeps
        // delaying purges. After a day, purges log a warning about it.
        Err(error) if error.kind() == ErrorKind::Denied => Vec::new(),
        released => released?,
    };
    for (checkpoint, stall_reason) in released {
        let reason = match stall_reason {
            StallReason::NoConsumer => "no consumer reads its partition",
            StallReason::Gap | StallReason::Survey => "its consumer cannot read the log again",
        };
        tracing::warn!(
            code = match stall_reason {
                StallReason::NoConsumer => "checkpoint_released_no_consumer",
                StallReason::Gap | StallReason::Survey => "checkpoint_released_unreadable",
            },
            %group, subscription = checkpoint.subscription, partition = checkpoint.partition, reason,
            help = "Do not replay processed messages outside the `FINISHED` ranges in `inbox checkpoints`; an offset \
                    reset replays all later messages too. If the partition is still in use, fix the cause in `reason`: \
                    start its consumer, or check the broker. The purge waited three retention periods; see \
                    docs/src/purges.md.",
            "old records are now being purged although this partition's checkpoint is stuck; a replay can create \
             dead letters, or repeat effects if checkpoints are off"
        );
    }
    Ok(())
}
