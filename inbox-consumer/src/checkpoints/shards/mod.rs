//! [`Shards`]: all that a keeper has to ask of other databases. With one database, each answer is a constant.
//!
//! A checkpoint covers the messages of other shards on trust. So a survey takes what its shard has lost out of the checkpoints
//! of [`other_shards`], and after a [`resharding`], checkpoints cover only what all shards had covered. If the shards are
//! [`unversioned`], they check each other instead.

mod agreement;
mod all_shards;
mod other_shards;
mod peer_checkpoints;
mod resharding;
mod routed_message;
mod shard_set;
mod unversioned;

use std::sync::Arc;

use inbox_core::for_consumers::DatabaseName;
use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Result};
use tokio::sync::Mutex;

use self::all_shards::AllShards;
pub(super) use self::other_shards::OtherShards;
use self::peer_checkpoints::{GapExcerpt, PeerCheckpoints};
use self::resharding::Resharding;
pub(super) use self::routed_message::{RecordLookup, RoutedMessage};
use self::shard_set::ShardSet;
pub(super) use self::unversioned::{Confirmation, disagreement_error};
use crate::broker::Fetched;
use crate::checkpoints::ledger::PartitionObservation;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::engine::options::Options;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShardingMode {
    Single,
    Versioned,
    /// Messages can move without a change of the sharding.
    Unversioned,
}

/// The keepers of a consumer share this. Each passes its own site.
pub(super) struct Shards {
    mode: ShardingMode,
    shard_set: Arc<ShardSet>,
    resharding: Resharding,
}

impl Shards {
    pub(super) fn new(contexts: Vec<Arc<ShardContext>>, options: &Options) -> Self {
        let mode = match (contexts.len(), options.shard_version) {
            (1, _) => ShardingMode::Single,
            (_, Some(_)) => ShardingMode::Versioned,
            (_, None) => ShardingMode::Unversioned,
        };
        let shard_set = Arc::new(ShardSet::new(contexts, options));
        Self {
            mode,
            resharding: Resharding::new(Arc::clone(&shard_set)),
            shard_set,
        }
    }

    /// Returns a partition's sharding, unless its `stored` checkpoints have to be [carried over](Self::migrate_checkpoints) first.
    pub(super) fn ready_sharding(
        &self,
        shard: &ShardContext,
        stored: &[Checkpoint],
        partition: &Arc<str>,
        previous: Option<Sharding>,
    ) -> Option<Sharding> {
        if self.mode == ShardingMode::Single {
            let last = stored.first().map(|first| first.sharding);
            let own = previous.unwrap_or_else(|| self.shard_set.sharding_after(last.unwrap_or_default()));
            // Processes with different shardings must not undo each other's work.
            let is_current =
                |row: &Checkpoint| row.sharding == own || (previous.is_some() && own.epoch < row.sharding.epoch);
            if stored.iter().all(is_current) {
                return Some(own);
            }
        }
        self.resharding.ready_sharding(shard, stored, partition)
    }

    /// Makes a partition [ready](Self::ready_sharding), and tries the same for the `others`. Cancel safe.
    pub(super) async fn migrate_checkpoints(
        &self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        self.resharding.migrate_checkpoints(shard, log, partition, others).await
    }

    /// Reports it if a shard without a checkpoint for this partition has missed a move. Cancel safe.
    pub(super) async fn check_missing_checkpoint(&self, shard: &ShardContext, partition: &str) -> Result<(), Failure> {
        self.resharding.check_missing_checkpoint(shard, partition).await
    }

    /// Returns whether a message that the consumer has acknowledged can only have been processed in this database.
    pub(super) fn has_never_been_sharded(&self, sharding: Sharding) -> bool {
        self.mode == ShardingMode::Single && sharding.epoch == 0
    }

    /// Returns whether another shard may know of deliveries that this one's checkpoint has not seen.
    pub(super) fn needs_peer_check(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Returns the name that all shards share, if it can be settled now. A database that is alone keeps its `own`.
    pub(super) async fn resolve_database_name(&self, own: DatabaseName) -> Result<Option<DatabaseName>, Failure> {
        match self.mode {
            ShardingMode::Single => Ok(Some(own)),
            ShardingMode::Versioned | ShardingMode::Unversioned => self.shard_set.resolve_database_name(own).await,
        }
    }

    pub(super) fn route_messages(&self, shard: &ShardContext, messages: Vec<Fetched<u64>>) -> Vec<RoutedMessage> {
        let route = |fetched: Fetched<u64>| RoutedMessage {
            shard: match self.mode {
                ShardingMode::Single => 0,
                ShardingMode::Versioned | ShardingMode::Unversioned => self.shard_set.shard_of(&fetched.message),
            },
            delivery: shard.delivery(&fetched.message),
            fetched,
        };
        messages.into_iter().map(route).collect()
    }

    /// Looks each message up in its own shard. No worker may have these.
    pub(super) async fn look_up_records(&self, messages: Vec<RoutedMessage>) -> Result<RecordLookup> {
        self.shard_set.look_up_records(messages).await
    }

    pub(super) fn is_unversioned(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Returns what a survey knows of the other shards, or `None` if there are none.
    pub(super) fn other_shards(&self) -> Option<OtherShards> {
        (self.mode != ShardingMode::Single)
            .then(|| OtherShards::new(Arc::clone(&self.shard_set), self.mode == ShardingMode::Versioned))
    }

    /// Returns what the other shards have to say in one round.
    pub(super) fn peer_check<'s>(&'s self, shard: &'s ShardContext) -> PeerCheck<'s> {
        PeerCheck(
            self.needs_peer_check()
                .then(|| Mutex::new(PeerCheckpoints::new(&self.shard_set, shard))),
        )
    }

    /// Asks whether replayed deliveries of a partition may be skipped. Returns `None` if they have to wait for another keeper.
    /// Cancel safe.
    pub(super) async fn confirm_replay(
        &self,
        log: &LogReader,
        partition: &Arc<str>,
    ) -> Result<Option<Confirmation>, Failure> {
        if !self.needs_peer_check() {
            return Ok(Some(Confirmation::NotNeeded));
        }
        let (checkpoints, shards) = (
            self.resharding.verified_checkpoints(log, partition).await?,
            self.shard_set.count(),
        );
        Ok(checkpoints.map(|checkpoints| Confirmation::Required { checkpoints, shards }))
    }

    /// Returns `false` if the shards have to confirm a skip, and one of them has no checkpoint of the partition that `proves` it.
    /// Those of former logs count too. Cancel safe.
    pub(super) async fn confirm_by_any_checkpoint(
        &self,
        partition: &str,
        proves: impl Fn(&Checkpoint) -> bool,
    ) -> Result<bool, Failure> {
        if !self.needs_peer_check() {
            return Ok(true);
        }
        let mut confirmations = 0;
        for (_, table) in &AllShards::read(&self.shard_set).await?.tables {
            let rows = table.checkpoints()?;
            confirmations += usize::from(rows.iter().any(|row| row.partition == partition && proves(row)));
        }
        Ok(confirmations == self.shard_set.count())
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        self.resharding.assume_move(partition, last);
    }
}

/// Only [unversioned] shards have anything to say.
pub(super) struct PeerCheck<'s>(Option<Mutex<PeerCheckpoints<'s>>>);

impl PeerCheck<'_> {
    /// Returns the position below which another shard may have processed a message of this one.
    pub(super) async fn passed_until(
        &self,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
    ) -> Result<u64, Failure> {
        match &self.0 {
            Some(peers) => peers.lock().await.passed_until(observation, own).await,
            None => Ok(0),
        }
    }

    /// Returns whether no message of a gap's excerpt can have changed its shard. It has these `foreign` messages, and this
    /// shard has no records for the `lost` ones.
    pub(super) async fn explains_gap(
        &self,
        log: &LogReader,
        observation: &PartitionObservation<'_>,
        own: &Checkpoint,
        foreign: Vec<RoutedMessage>,
        lost: &[Fetched<u64>],
    ) -> Result<bool, Failure> {
        let Some(peers) = &self.0 else { return Ok(true) };
        let lost = lost.iter().map(|fetched| fetched.message.id.into()).collect();
        let excerpt = GapExcerpt { foreign, lost };
        peers.lock().await.explains_gap(log, observation, own, excerpt).await
    }
}
