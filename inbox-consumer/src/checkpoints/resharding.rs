//! Carries checkpoints over to another [`Sharding`].
//!
//! A checkpoint covers the messages of other shards on trust, and does not say which were its own. So before a message can get
//! another shard, all checkpoints of its partition go back to their [`Agreement`], and new shards begin with that.
//!
//! Only then does a shard [`adopt`] the new sharding. So one checkpoint that has it shows that the agreement is complete, and
//! after a crash before that, any keeper reaches it again.

use std::collections::BTreeSet;
use std::sync::Arc;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};

use super::agreement::{Agreement, Vote};
use super::identity::{Found, identify};
use super::look::Look;
use super::other_shards::means_no_checkpoints;
use super::seal::Seal;
use super::servers::{Failure, Reader};
use super::setup::Setup;

/// Returns a partition's sharding if a shard's own checkpoints show that nothing has to be carried over.
pub(super) fn unchanged(setup: &Setup, stored: &[Checkpoint], partition: &str) -> Option<Sharding> {
    let last = latest(stored, partition);
    let own = setup.shards.sharding_after(last.unwrap_or_default());
    last.map_or(own.shards == 1, |last| last == own).then_some(own)
}

fn latest(stored: &[Checkpoint], partition: &str) -> Option<Sharding> {
    let its = stored.iter().filter(|checkpoint| checkpoint.partition == partition);
    its.map(|checkpoint| checkpoint.sharding)
        .max_by_key(|sharding| sharding.epoch)
}

/// Gives a checkpoint the agreed sharding, if it has an earlier one.
pub(super) fn adopt(setup: &Setup, sharding: Sharding, look: &Look<'_>, checkpoint: &mut Checkpoint) {
    if checkpoint.sharding.epoch >= sharding.epoch {
        return;
    }
    // A message of the gap may have its effect in its former shard.
    (checkpoint.sharding, checkpoint.reread_from) = (sharding, look.frontier());
    if checkpoint.next < look.progress.floor {
        tracing::warn!(
            group = %setup.store.group(), partition = checkpoint.partition, shard = setup.shard, position = checkpoint.next,
            "the shards have changed before all had caught up; if one was restored, its lost messages are processed only after \
             a rewind to this position"
        );
    }
}

/// The checkpoints of all shards that can have some.
pub(super) struct AllShards<'s> {
    tables: Vec<(&'s Setup, CheckpointTable<'s>)>,
    /// As they were read.
    stored: Vec<Checkpoint>,
}

impl<'s> AllShards<'s> {
    pub(super) async fn read(setups: &'s [Arc<Setup>]) -> Result<Self, Failure> {
        let (mut tables, mut stored) = (Vec::new(), Vec::new());
        for setup in setups {
            if let Some(table) = of_shard(setup, Seal::default().verified_table(setup).await)? {
                stored.extend(table.checkpoints()?);
                tables.push((&**setup, table));
            }
        }
        Ok(Self { tables, stored })
    }

    /// Returns this consumer's sharding for a partition, once all shards are ready for it. Returns `None` if another keeper has
    /// changed a checkpoint meanwhile. Cancel safe.
    pub(super) async fn agree(
        &mut self,
        setup: &Setup,
        log: &Reader,
        partition: &str,
    ) -> Result<Option<Sharding>, Failure> {
        let last = latest(&self.stored, partition);
        let own = setup.shards.sharding_after(last.unwrap_or_default());
        let Some(last) = last.filter(|last| *last != own) else {
            return Ok(Some(own));
        };
        // A subscription with a new name inherits from the others.
        let its = self
            .stored
            .iter()
            .filter(|checkpoint| checkpoint.partition == partition);
        let subscriptions: BTreeSet<_> = its.map(|checkpoint| checkpoint.subscription.clone()).collect();
        for subscription in subscriptions {
            if !self.carry_over(log, &subscription, partition, [last, own]).await? {
                return Ok(None);
            }
        }
        Ok(Some(own))
    }

    /// Returns whether all writes have worked.
    async fn carry_over(
        &mut self,
        log: &Reader,
        subscription: &str,
        partition: &str,
        [last, own]: [Sharding; 2],
    ) -> Result<bool, Failure> {
        let (mut votes, mut members, mut newcomers, mut is_complete) = (Vec::new(), Vec::new(), Vec::new(), true);
        for (setup, table) in &mut self.tables {
            match table.checkpoint(subscription, partition)? {
                None => newcomers.push((*setup, table)),
                Some(checkpoint) if identify(log, &mut checkpoint.clone()).await? == Found::Same => {
                    votes.push(Vote {
                        checkpoint,
                        now: table.now(),
                    });
                    members.push((*setup, table));
                }
                Some(_) => is_complete = false,
            }
        }
        let is_complete = is_complete && votes.len() >= last.shards.min(own.shards);
        let is_new = |shard| newcomers.iter().any(|(setup, _)| setup.shard == shard);
        let added = (0..own.shards)
            .filter(|_| last.shards < own.shards)
            .map(is_new)
            .collect();
        let Some(agreement) = Agreement::of(&votes, is_complete, added) else {
            return Ok(true);
        };
        for ((setup, table), vote) in members.into_iter().zip(&votes) {
            let written = table.write(&agreement.limit(vote.checkpoint.clone(), vote.now)).await;
            if of_shard(setup, written.map_err(Failure::Store))? == Some(false) {
                return Ok(false);
            }
        }
        // Last, because after a crash, they would hide that a vote is missing.
        for (setup, table) in newcomers {
            let write = async {
                let mut first = agreement.first_checkpoint(table.now());
                first.sealed_at = Some(Seal::default().after_commits(setup, table).await?);
                Ok(table.write(&first).await?)
            };
            if of_shard(setup, write.await)? == Some(false) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns `None` for a shard whose own keeper gives up. Any other failure of its store is worth waiting for.
fn of_shard<T>(setup: &Setup, result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(Failure::Store(error)) if means_no_checkpoints(&error) || !setup.shards.has_keeper(setup.shard) => Ok(None),
        Err(Failure::Store(error)) => {
            let text = format!(
                "a new partition or a change of shards needs all shards, but number {} has failed",
                setup.shard
            );
            Err(Error::new(ErrorKind::Unavailable, text).with_source(error).into())
        }
        result => result.map(Some),
    }
}
