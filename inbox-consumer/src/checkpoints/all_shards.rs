//! [`AllShards`]: reads the checkpoints of all shards, and writes their [`Agreement`].

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;

use super::agreement::{Agreement, Vote};
use super::identity::{Found, identify};
use super::notes;
use super::seal::Seal;
use super::servers::{Failure, Reader};
use super::setup::Setup;

/// [`Checkpoint::reread_from`] from a change of shards until the next track begins. A message of the gap may have its effect in
/// its former shard.
pub(super) const REREAD_NOTHING: u64 = u64::MAX;

pub(super) fn of_partition<'c>(stored: &'c [Checkpoint], partition: &str) -> impl Iterator<Item = &'c Checkpoint> {
    stored
        .iter()
        .filter(move |checkpoint| checkpoint.partition == partition)
}

pub(super) fn latest(stored: &[Checkpoint], partition: &str) -> Option<Sharding> {
    of_partition(stored, partition)
        .map(|checkpoint| checkpoint.sharding)
        .max_by_key(|sharding| sharding.epoch)
}

/// What is carried over.
struct Move<'m> {
    subscription: &'m str,
    partition: &'m str,
    /// The latest that any shard has. It is the same as `to` if only some are late.
    from: Sharding,
    to: Sharding,
    /// How many shards may have had messages.
    voters: usize,
}

/// The checkpoints of all shards that have a keeper.
pub(super) struct AllShards<'s> {
    pub(super) tables: Vec<(&'s Setup, CheckpointTable<'s>)>,
    /// As they were read.
    pub(super) stored: Vec<Checkpoint>,
}

impl<'s> AllShards<'s> {
    pub(super) async fn read(setups: &'s [Arc<Setup>]) -> Result<Self, Failure> {
        let (mut tables, mut stored) = (Vec::new(), Vec::new());
        for setup in setups.iter().filter(|setup| setup.shards.has_keeper(setup.shard)) {
            let table = setup
                .shards
                .ask(setup.shard, Seal::default().verified_table(setup))
                .await?;
            stored.extend(table.checkpoints()?);
            tables.push((&**setup, table));
        }
        Ok(Self { tables, stored })
    }

    /// Returns this consumer's sharding for a partition, or `None` if a write has failed its comparison.
    pub(super) async fn agree(
        &mut self,
        setup: &Setup,
        log: &Reader,
        partition: &str,
        least_epoch: u64,
    ) -> Result<Option<Sharding>, Failure> {
        let from = latest(&self.stored, partition).unwrap_or_default();
        let mut to = setup.shards.sharding_after(from);
        to.epoch = to.epoch.max(least_epoch);
        // A shard can leave without a move only if it has had no messages since the last change.
        let voters = if setup.shards.have_version_of(from) {
            from.shards.min(to.shards)
        } else {
            from.shards
        };
        if to.shards < voters {
            tracing::warn!(
                group = %setup.store.group(), partition,
                "a shard is gone, and cannot confirm what it had finished; the checkpoints begin again, and cover only the \
                 messages that still have a record"
            );
        }
        // All of them, because a subscription with a new name inherits from the others.
        let earlier = of_partition(&self.stored, partition).filter(|one| one.sharding.epoch < to.epoch);
        let subscriptions: BTreeSet<_> = earlier.map(|one| one.subscription.clone()).collect();
        let moves: Vec<_> = subscriptions
            .iter()
            .map(|subscription| Move {
                subscription,
                partition,
                from,
                to,
                voters,
            })
            .collect();
        let mut has_worked = true;
        for one in &moves {
            has_worked = has_worked && self.limit(log, one).await?;
        }
        for one in &moves {
            has_worked = has_worked && self.adopt(one).await?;
        }
        Ok(has_worked.then_some(to))
    }

    /// Takes the checkpoints with an earlier sharding back to the agreement of all.
    async fn limit(&mut self, log: &Reader, one: &Move<'_>) -> Result<bool, Failure> {
        let &Move {
            subscription,
            partition,
            from,
            to,
            voters,
        } = one;
        let (mut votes, mut members, mut newcomers, mut is_complete) = (Vec::new(), Vec::new(), Vec::new(), true);
        for (setup, table) in &mut self.tables {
            match table.checkpoint(subscription, partition)? {
                None if from != to => newcomers.push((*setup, table)),
                Some(checkpoint) if identify(log, &mut checkpoint.clone()).await? == Found::Same => {
                    votes.push(Vote {
                        checkpoint,
                        now: table.now(),
                    });
                    members.push((*setup, table));
                }
                None | Some(_) => is_complete = false,
            }
        }
        let is_complete = is_complete && votes.len() >= voters;
        let is_new = |shard| newcomers.iter().any(|(setup, _)| setup.shard == shard);
        let added = (0..to.shards).filter(|_| from.shards < to.shards).map(is_new).collect();
        let Some(agreement) = Agreement::of(&votes, is_complete, added, to.epoch) else {
            return Ok(true);
        };
        for ((setup, table), Vote { checkpoint, now }) in members.into_iter().zip(&votes) {
            let is_earlier = checkpoint.sharding.epoch < to.epoch;
            if is_earlier
                && !setup
                    .shards
                    .ask(setup.shard, table.write(&agreement.limit(checkpoint.clone(), *now)))
                    .await?
            {
                return Ok(false);
            }
        }
        // Last, because after a crash, they would hide that a vote is missing.
        for (setup, table) in newcomers {
            if !setup
                .shards
                .ask(setup.shard, write_first(setup, table, &agreement))
                .await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn adopt(&mut self, one: &Move<'_>) -> Result<bool, Failure> {
        for (setup, table) in &mut self.tables {
            let stored = table.checkpoint(one.subscription, one.partition)?;
            if let Some(mut checkpoint) = stored.filter(|stored| stored.sharding.epoch < one.to.epoch) {
                (checkpoint.sharding, checkpoint.reread_from) = (one.to, REREAD_NOTHING);
                checkpoint.renew_generation();
                if !setup.shards.ask(setup.shard, table.write(&checkpoint)).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Gives a new shard its checkpoint, after a canary and a seal.
async fn write_first(
    setup: &Setup,
    table: &mut CheckpointTable<'_>,
    agreement: &Agreement<'_>,
) -> Result<bool, Failure> {
    if table.notes()?.canaries.is_empty() && !notes::update(setup, table).await? {
        return Ok(false);
    }
    let mut first = agreement.first_checkpoint(table.now());
    first.sealed_at = Some(Seal::default().after_commits(setup, table).await?);
    Ok(table.write(&first).await?)
}
