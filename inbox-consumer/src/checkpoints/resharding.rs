//! [`Resharding`]: carries checkpoints over to another [`Sharding`].
//!
//! A checkpoint covers the messages of other shards on trust, and does not say which were its own. So before a message can get
//! another shard, all checkpoints of its partition go back to their [`Agreement`], and new shards begin with that.
//!
//! Only then do they get the new sharding. One that turns up with an earlier sharding, after a crash or a restore, goes the
//! same way by itself.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};
use parking_lot::Mutex;

use super::agreement::{Agreement, Vote};
use super::identity::{Found, identify};
use super::notes;
use super::seal::Seal;
use super::servers::{Failure, Reader};
use super::setup::Setup;

/// [`Checkpoint::reread_from`] from a change of shards until the next track begins. A message of the gap may have its effect in
/// its former shard.
pub(super) const REREAD_NOTHING: u64 = u64::MAX;

/// How often the checkpoints are read beside keepers that change them.
const ATTEMPTS: usize = 20;

/// The keepers of a consumer share this.
pub(super) struct Resharding {
    setups: Vec<Arc<Setup>>,
    /// By partition. It stays, so that processes with different shardings do not undo each other's work.
    agreed: Mutex<HashMap<Arc<str>, Sharding>>,
    turn: tokio::sync::Mutex<()>,
}

impl Resharding {
    pub(super) fn new(setups: Vec<Arc<Setup>>) -> Self {
        Self {
            setups,
            agreed: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a partition's sharding, if a shard with these checkpoints is ready for it.
    pub(super) fn ready(&self, setup: &Setup, stored: &[Checkpoint], partition: &Arc<str>) -> Option<Sharding> {
        let last = latest(stored, partition);
        let own = setup.shards.sharding_after(last.unwrap_or_default());
        // Without a checkpoint, this may be a new shard.
        if last.map_or(own.shards == 1, |last| last == own) {
            self.demand(partition, own);
        }
        let sharding = *self.agreed.lock().get(partition)?;
        of_partition(stored, partition)
            .all(|one| one.sharding.epoch >= sharding.epoch)
            .then_some(sharding)
    }

    /// Makes shards with an earlier sharding wait until they are [prepared](Self::prepare).
    fn demand(&self, partition: &Arc<str>, sharding: Sharding) {
        let mut agreed = self.agreed.lock();
        let agreed = agreed.entry(Arc::clone(partition)).or_insert(sharding);
        agreed.epoch = agreed.epoch.max(sharding.epoch);
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, setup: &Setup, partition: &Arc<str>, last: Sharding) {
        let mut next = setup.shards.sharding_after(last);
        next.epoch = last.epoch.saturating_add(1);
        self.demand(partition, next);
    }

    /// Returns the checkpoints of all shards for these partitions, as far as they belong to their records and to the log.
    /// Returns `None` if a keeper has yet to create its own, or to carry it over. Cancel safe.
    pub(super) async fn votes(
        &self,
        log: &Reader,
        partitions: &BTreeSet<&Arc<str>>,
    ) -> Result<Option<Vec<Checkpoint>>, Failure> {
        let _turn = self.turn.lock().await;
        let (shards, mut votes) = (AllShards::read(&self.setups).await?, Vec::new());
        for partition in partitions {
            for (setup, table) in &shards.tables {
                let is_ready = self.ready(setup, &shards.stored, partition).is_some();
                let Some(mut vote) = table.checkpoint(&log.subscription, partition)?.filter(|_| is_ready) else {
                    return Ok(None);
                };
                if identify(log, &mut vote).await? == Found::Same {
                    votes.push(vote);
                }
            }
        }
        Ok(Some(votes))
    }

    /// Makes all shards [ready](Self::ready) for these partitions. One that fails does not hold the others up. Cancel safe.
    pub(super) async fn prepare(&self, setup: &Setup, log: &Reader, partitions: &[Arc<str>]) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        for _ in 0..ATTEMPTS {
            let stored = setup.table().await?.checkpoints()?;
            let is_ready = |partition: &Arc<str>| self.ready(setup, &stored, partition).is_some();
            if partitions.iter().all(is_ready) {
                return Ok(());
            }
            let (mut shards, mut result) = (AllShards::read(&self.setups).await?, Ok(()));
            for partition in partitions {
                let demanded = self.agreed.lock().get(partition).map_or(0, |one| one.epoch);
                match shards.agree(setup, log, partition, demanded).await {
                    Ok(Some(sharding)) => self.demand(partition, sharding),
                    Ok(None) => {}
                    Err(failure @ Failure::Log(_)) => result = Err(failure),
                    Err(failure) => return Err(failure),
                }
            }
            result?;
        }
        let text = "the checkpoints cannot be carried over to other shards, because they keep changing; connect each shard to one \
                    primary";
        Err(Error::new(ErrorKind::Conflict, text).into())
    }
}

fn of_partition<'c>(stored: &'c [Checkpoint], partition: &str) -> impl Iterator<Item = &'c Checkpoint> {
    stored
        .iter()
        .filter(move |checkpoint| checkpoint.partition == partition)
}

fn latest(stored: &[Checkpoint], partition: &str) -> Option<Sharding> {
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
struct AllShards<'s> {
    tables: Vec<(&'s Setup, CheckpointTable<'s>)>,
    /// As they were read.
    stored: Vec<Checkpoint>,
}

impl<'s> AllShards<'s> {
    async fn read(setups: &'s [Arc<Setup>]) -> Result<Self, Failure> {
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
    async fn agree(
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
