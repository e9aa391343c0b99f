//! [`AllShards`]: reads the checkpoints of all shards. When the number of shards or the `shard_version` changes, it
//! rewrites them to their [`Agreement`], which keeps only the positions that every shard lists as finished.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;

use super::agreement::{Agreement, VerifiedCheckpoint};
use super::shard_set::{ShardSet, shard_request};
use crate::checkpoints::evidence::{Seal, notes, required_seal_time, verify_anchors};
use crate::checkpoints::ledger::{Ledger, LogMatch};
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};

/// Checks `checkpoint` against the broker's log, by rereading its [anchors](inbox_core::operators::Anchor).
///
/// If the newest anchors are gone or different, as after a compaction or a truncation, returns the checkpoint cut back
/// to the newest anchor that still matches. Returns `None` if the checkpoint describes an entirely different log.
pub(super) async fn verified_checkpoint(
    log: &LogReader,
    checkpoint: &Checkpoint,
) -> Result<Option<Checkpoint>, Failure> {
    let mut ledger = Ledger::new(checkpoint.clone());
    match verify_anchors(log, checkpoint, &[], checkpoint.next..checkpoint.next).await? {
        LogMatch::Same => {}
        LogMatch::Diverged { confirmed: None, .. } => return Ok(None),
        partial => ledger.truncate_to_anchor(partial.confirmed_anchor(checkpoint)),
    }
    Ok(Some(ledger.into_row()))
}

pub(super) fn of_partition<'c>(stored: &'c [Checkpoint], partition: &str) -> impl Iterator<Item = &'c Checkpoint> {
    stored
        .iter()
        .filter(move |checkpoint| checkpoint.partition == partition)
}

pub(super) fn latest_sharding(stored: &[Checkpoint], partition: &str) -> Option<Sharding> {
    of_partition(stored, partition)
        .map(|checkpoint| checkpoint.sharding)
        .max_by_key(|sharding| sharding.epoch)
}

/// Logs that a shard has missed the last resharding, probably because it was restored from an older backup.
///
/// The restore loses any data that was moved into the shard during the resharding. Replaying the messages does not
/// rebuild that data, because the checkpoints list them as finished and we skip them. We cannot repair this
/// automatically, because checkpoints do not record which messages were moved.
pub(super) fn report_missed_move(shard: &ShardContext, partition: &str) {
    tracing::error!(
        code = "shard_missed_resharding",
        group = %shard.store.group(), partition, shard = shard.index,
        help = "Check whether `shard` has the application rows that the resharding moved to it. If not, copy those \
                rows and their deduplication records to it again, as in docs/src/shards.md. A replay does not repair \
                this, because it skips those messages.",
        "a database shard missed the last resharding, probably because it was restored from an older backup; data may \
         be missing"
    );
}

/// The migration of one subscription's checkpoints for one partition, in all shards, to a new shard configuration.
struct Migration<'m> {
    subscription: &'m str,
    partition: &'m str,
    /// The newest shard configuration stored in any shard. It equals `to` if some shards have already migrated and the
    /// rest only need to catch up.
    from: Sharding,
    to: Sharding,
    /// The number of shards that may have processed messages before the migration. If we find fewer checkpoints than
    /// this, some shard cannot confirm what it has finished, so we mark every position as unfinished.
    required_shards: usize,
}

/// The checkpoint table of every shard that is currently maintaining checkpoints.
pub(super) struct AllShards<'s> {
    shards: &'s ShardSet,
    pub(super) tables: Vec<(&'s ShardContext, CheckpointTable<'s>)>,
    /// The checkpoints of all shards at the time of `read`. Later writes do not update this list.
    pub(super) stored: Vec<Checkpoint>,
}

impl<'s> AllShards<'s> {
    pub(super) async fn read(shards: &'s ShardSet) -> Result<Self, Failure> {
        let (mut tables, mut stored) = (Vec::new(), Vec::new());
        for shard in shards.all().filter(|shard| shard.has_checkpointer()) {
            let table = shard_request(shard, Seal::default().verified_table(shard)).await?;
            stored.extend(table.checkpoints()?);
            tables.push((shard, table));
        }
        Ok(Self { shards, tables, stored })
    }

    /// Migrates all shards' checkpoints for a partition to this consumer's shard configuration, and returns that
    /// configuration. Returns `None` if a write fails because someone else changed the checkpoint first.
    pub(super) async fn agree(
        &mut self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &str,
        min_epoch: u64,
    ) -> Result<Option<Sharding>, Failure> {
        let from = latest_sharding(&self.stored, partition).unwrap_or_default();
        let mut to = self.shards.sharding_after(from);
        to.epoch = to.epoch.max(min_epoch);
        // Normally, we need a checkpoint from every shard of the old configuration. Removed shards are exempt if
        // `shard_version` is unchanged. By keeping the version, the application promises that every message still
        // routes to the same shard, so the removed shards cannot have been receiving any.
        let required_shards = if self.shards.has_same_version(from) {
            from.shards.min(to.shards)
        } else {
            from.shards
        };
        if to.shards < required_shards {
            tracing::warn!(
                code = "shard_removed",
                group = %shard.store.group(), partition,
                help = "No action is needed now, but do not reset offsets to messages whose records were purged. Next \
                        time, move a shard's data and remove the shard in separate deployments; see \
                        docs/src/shards.md.",
                "a database shard was removed during resharding, so checkpoints start over; replayed messages with \
                 purged records could run twice"
            );
        }
        self.report_undone_moves(partition, from)?;
        // Migrate the checkpoints of all subscriptions, not just ours. When a subscription is renamed, its first
        // checkpoint copies the finished positions from another subscription's checkpoint, so every checkpoint must be
        // correct.
        let earlier = of_partition(&self.stored, partition).filter(|row| row.sharding.epoch < to.epoch);
        let subscriptions: BTreeSet<_> = earlier.map(|row| row.subscription.clone()).collect();
        let migrations: Vec<_> = subscriptions
            .iter()
            .map(|subscription| Migration {
                subscription,
                partition,
                from,
                to,
                required_shards,
            })
            .collect();
        let mut has_succeeded = true;
        for migration in &migrations {
            has_succeeded = has_succeeded && self.apply_agreement(log, migration).await?;
        }
        for migration in &migrations {
            has_succeeded = has_succeeded && self.adopt_sharding(migration).await?;
        }
        Ok(has_succeeded.then_some(to))
    }

    /// Logs an error for each shard whose checkpoint predates the last resharding. Such a shard has probably been
    /// restored from an older backup.
    fn report_undone_moves(&self, partition: &str, latest_of_all: Sharding) -> Result<(), Failure> {
        let layout = |sharding: Sharding| (sharding.version, sharding.shards);
        for (shard, table) in &self.tables {
            if latest_sharding(&table.checkpoints()?, partition).is_some_and(|own| layout(own) != layout(latest_of_all))
            {
                report_missed_move(shard, partition);
            }
        }
        Ok(())
    }

    /// Rolls back every checkpoint that still has an older shard configuration, so that it lists as finished only what
    /// all shards agree on. Also creates checkpoints for new shards. Returns `false` if a write fails because someone
    /// else changed the checkpoint first.
    async fn apply_agreement(&mut self, log: &LogReader, migration: &Migration<'_>) -> Result<bool, Failure> {
        let &Migration {
            subscription,
            partition,
            from,
            to,
            required_shards,
        } = migration;
        let (mut checkpoints, mut members, mut new_shards, mut is_complete) =
            (Vec::new(), Vec::new(), Vec::new(), true);
        for (shard, table) in &mut self.tables {
            let Some(stored) = table.checkpoint(subscription, partition)? else {
                is_complete &= from != to;
                new_shards.extend((from != to).then_some((*shard, table)));
                continue;
            };
            if let Some(checkpoint) = verified_checkpoint(log, &stored).await? {
                let now = table.now();
                checkpoints.push(VerifiedCheckpoint { checkpoint, now });
                members.push((*shard, table));
                continue;
            }
            is_complete = false;
            // This checkpoint describes a log that the broker no longer has, so we cannot check its finished positions
            // against the other shards. Clear those positions. Otherwise, if the old log were restored, we could skip a
            // message that has moved to this shard and was never processed.
            if stored.sharding.epoch < to.epoch {
                let mut ledger = Ledger::new(stored);
                ledger.uncover_all();
                if !shard_request(shard, table.write(ledger.row())).await? {
                    return Ok(false);
                }
            }
        }
        let is_complete = is_complete && checkpoints.len() >= required_shards;
        let is_new = |index| new_shards.iter().any(|(shard, _)| shard.index == index);
        let added = (0..to.shards).filter(|_| from.shards < to.shards).map(is_new).collect();
        let Some(agreement) = Agreement::of(&checkpoints, is_complete, added, to.epoch) else {
            return Ok(true);
        };
        for ((shard, table), verified) in members.into_iter().zip(&checkpoints) {
            let is_earlier = verified.checkpoint.sharding.epoch < to.epoch;
            if is_earlier && !shard_request(shard, table.write(&agreement.apply_to(verified))).await? {
                return Ok(false);
            }
        }
        // Write the new shards' checkpoints last. We detect that an old shard's checkpoint is missing by counting the
        // checkpoints. If we wrote the new ones first and crashed, the next attempt would count them too, and could
        // wrongly conclude that none is missing.
        for (shard, table) in new_shards {
            if !shard_request(shard, write_initial(shard, table, &agreement)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn adopt_sharding(&mut self, migration: &Migration<'_>) -> Result<bool, Failure> {
        for (shard, table) in &mut self.tables {
            let stored = table.checkpoint(migration.subscription, migration.partition)?;
            if let Some(mut ledger) = stored
                .filter(|stored| stored.sharding.epoch < migration.to.epoch)
                .map(Ledger::new)
            {
                ledger.adopt_sharding(migration.to);
                if !shard_request(shard, table.write(ledger.row())).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Writes a new shard's first checkpoint. Returns `false` if a write conflicts with another writer.
///
/// First creates a [canary](inbox_core::for_consumers::Canary) and the [seal](Seal), which the checkpoint needs to
/// detect later purges and restores.
async fn write_initial(
    shard: &ShardContext,
    table: &mut CheckpointTable<'_>,
    agreement: &Agreement<'_>,
) -> Result<bool, Failure> {
    if table.notes()?.canaries.is_empty() && !notes::update(shard, table, Duration::ZERO).await? {
        return Ok(false);
    }
    let (seal, now, required) = (Seal::default(), table.now(), required_seal_time(&table.checkpoints()?));
    let mut first = agreement.first_checkpoint(now);
    first.set_sealed_at(seal.advance(seal.ticket(), shard, now, required).await?);
    Ok(table.write(first.row()).await?)
}
