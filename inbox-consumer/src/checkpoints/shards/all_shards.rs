//! [`AllShards`]: reads the checkpoints of all shards, and writes their [`Agreement`].

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;

use super::agreement::{Agreement, Vote};
use super::several::{Several, ask};
use crate::checkpoints::evidence::{Seal, newest_time, notes, recognize};
use crate::checkpoints::ledger::{Ledger, Recognition};
use crate::checkpoints::servers::{Failure, Reader, Site};

/// Returns what a checkpoint says of today's log, or `None` if it speaks of another one.
pub(super) async fn vote(log: &Reader, checkpoint: &Checkpoint) -> Result<Option<Checkpoint>, Failure> {
    let mut ledger = Ledger::new(checkpoint.clone());
    match recognize(log, checkpoint, &[], checkpoint.next..checkpoint.next).await? {
        Recognition::Same => {}
        Recognition::Other { confirmed: None, .. } => return Ok(None),
        Recognition::Deleted { confirmed, .. } | Recognition::Other { confirmed, .. } => ledger.narrowed_to(confirmed),
        Recognition::Empty => ledger.narrowed_to(None),
    }
    Ok(Some(ledger.into_row()))
}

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

/// No checkpoint says which messages were moved to the shard, so it still skips them.
pub(super) fn report_missed_move(site: &Site, partition: &str) {
    tracing::error!(
        group = %site.store.group(), partition, shard = site.shard,
        "this shard has missed the last move of messages. If it was restored to a time before that, it lacks the data that \
         was moved to it, and a replay skips those messages; move the data and its records again"
    );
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
    shards: &'s Several,
    pub(super) tables: Vec<(&'s Site, CheckpointTable<'s>)>,
    /// As they were read.
    pub(super) stored: Vec<Checkpoint>,
}

impl<'s> AllShards<'s> {
    pub(super) async fn read(shards: &'s Several) -> Result<Self, Failure> {
        let (mut tables, mut stored) = (Vec::new(), Vec::new());
        for site in shards.all().filter(|site| site.has_keeper()) {
            let table = ask(site, Seal::default().verified_table(site)).await?;
            stored.extend(table.checkpoints()?);
            tables.push((site, table));
        }
        Ok(Self { shards, tables, stored })
    }

    /// Returns this consumer's sharding for a partition, or `None` if a write has failed its comparison.
    pub(super) async fn agree(
        &mut self,
        site: &Site,
        log: &Reader,
        partition: &str,
        least_epoch: u64,
    ) -> Result<Option<Sharding>, Failure> {
        let from = latest(&self.stored, partition).unwrap_or_default();
        let mut to = self.shards.sharding_after(from);
        to.epoch = to.epoch.max(least_epoch);
        // A shard can leave without a move only if it has had no messages since the last change.
        let voters = if self.shards.have_version_of(from) {
            from.shards.min(to.shards)
        } else {
            from.shards
        };
        if to.shards < voters {
            tracing::warn!(
                group = %site.store.group(), partition,
                "a shard is gone, and cannot confirm what it had finished; the checkpoints begin again, and cover only the \
                 messages that still have a record"
            );
        }
        self.report_undone_moves(partition, from)?;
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

    /// Reports each shard whose checkpoint is from before the last move.
    fn report_undone_moves(&self, partition: &str, latest_of_all: Sharding) -> Result<(), Failure> {
        let layout = |sharding: Sharding| (sharding.version, sharding.shards);
        for (site, table) in &self.tables {
            if latest(&table.checkpoints()?, partition).is_some_and(|own| layout(own) != layout(latest_of_all)) {
                report_missed_move(site, partition);
            }
        }
        Ok(())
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
        for (site, table) in &mut self.tables {
            let Some(stored) = table.checkpoint(subscription, partition)? else {
                is_complete &= from != to;
                newcomers.extend((from != to).then_some((*site, table)));
                continue;
            };
            if let Some(checkpoint) = vote(log, &stored).await? {
                let now = table.now();
                votes.push(Vote { checkpoint, now });
                members.push((*site, table));
                continue;
            }
            is_complete = false;
            // Its log may return, and then no other shard has confirmed it.
            if stored.sharding.epoch < to.epoch {
                let mut ledger = Ledger::new(stored);
                ledger.uncovered();
                if !ask(site, table.write(ledger.row())).await? {
                    return Ok(false);
                }
            }
        }
        let is_complete = is_complete && votes.len() >= voters;
        let is_new = |shard| newcomers.iter().any(|(site, _)| site.shard == shard);
        let added = (0..to.shards).filter(|_| from.shards < to.shards).map(is_new).collect();
        let Some(agreement) = Agreement::of(&votes, is_complete, added, to.epoch) else {
            return Ok(true);
        };
        for ((site, table), vote) in members.into_iter().zip(&votes) {
            let is_earlier = vote.checkpoint.sharding.epoch < to.epoch;
            if is_earlier && !ask(site, table.write(&agreement.limit(vote))).await? {
                return Ok(false);
            }
        }
        // Last, because after a crash, they would hide that a vote is missing.
        for (site, table) in newcomers {
            if !ask(site, write_first(site, table, &agreement)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn adopt(&mut self, one: &Move<'_>) -> Result<bool, Failure> {
        for (site, table) in &mut self.tables {
            let stored = table.checkpoint(one.subscription, one.partition)?;
            if let Some(mut ledger) = stored
                .filter(|stored| stored.sharding.epoch < one.to.epoch)
                .map(Ledger::new)
            {
                ledger.resharded(one.to);
                if !ask(site, table.write(ledger.row())).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Gives a new shard its checkpoint, after a canary and a seal.
async fn write_first(site: &Site, table: &mut CheckpointTable<'_>, agreement: &Agreement<'_>) -> Result<bool, Failure> {
    if table.notes()?.canaries.is_empty() && !notes::update(site, table, Duration::ZERO).await? {
        return Ok(false);
    }
    let (seal, now, named) = (Seal::default(), table.now(), newest_time(&table.checkpoints()?));
    let mut first = agreement.first_checkpoint(now);
    first.sealed(seal.after(seal.ticket(), site, now, named).await?);
    Ok(table.write(first.row()).await?)
}
