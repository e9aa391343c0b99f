//! [`Shards`]: everything that a checkpointer needs from the consumer's other databases. With a single database, most
//! methods return a constant.
//!
//! Each shard's checkpoint also covers the other shards' messages, assuming that those shards have processed them. That
//! assumption could cause a false skip once a message moves between shards, so there are three safeguards:
//!
//! - When a survey finds that its shard lacks a message, it removes that position from the checkpoints of the
//!   [`other_shards`].
//! - After a [`resharding`], checkpoints cover only the positions that all shards had covered.
//! - [`unversioned`] shards, whose messages can move unannounced, check with each other before skipping or rerunning a
//!   message.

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
    /// There are several shards but no `shard_version`, so messages can move between shards without the stored sharding
    /// changing.
    Unversioned,
}

/// Cross-shard operations, shared by all of a consumer's checkpointers. Each caller passes its own [`ShardContext`].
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

    /// Returns the sharding to use for a partition, or `None` if its `stored` checkpoints must be
    /// [migrated](Self::migrate_checkpoints) first. `previous` is the sharding that this process last used for the
    /// partition.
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
            // Once we have a sharding, accept checkpoints with a newer one. Otherwise, two processes with different
            // shard settings would keep undoing each other's migrations.
            let is_current =
                |row: &Checkpoint| row.sharding == own || (previous.is_some() && own.epoch < row.sharding.epoch);
            if stored.iter().all(is_current) {
                return Some(own);
            }
        }
        self.resharding.ready_sharding(shard, stored, partition)
    }

    /// Migrates a partition's checkpoints in all shards to this consumer's sharding, so that it becomes
    /// [ready](Self::ready_sharding). Also tries to migrate the partitions in `others`. Cancel safe.
    pub(super) async fn migrate_checkpoints(
        &self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        self.resharding.migrate_checkpoints(shard, log, partition, others).await
    }

    /// Logs an error if `shard` has no checkpoint for the partition although a resharding gave every shard one, which
    /// suggests a restore from before the resharding. Cancel safe.
    pub(super) async fn check_missing_checkpoint(&self, shard: &ShardContext, partition: &str) -> Result<(), Failure> {
        self.resharding.check_missing_checkpoint(shard, partition).await
    }

    /// Returns whether the partition has only ever been consumed into this one database, so that no acked message can
    /// have been processed in another shard.
    pub(super) fn has_never_been_sharded(&self, sharding: Sharding) -> bool {
        self.mode == ShardingMode::Single && sharding.epoch == 0
    }

    /// Returns whether we must consult the other shards before trusting this shard's checkpoint. Without a
    /// `shard_version`, a message that routes here now may have been processed in any of them.
    pub(super) fn needs_peer_check(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Returns the database name that all shards use to tag their acks, or `None` if it cannot be determined yet. A
    /// single database keeps its `own` name.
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

    /// Looks up each message's record in the shard that the message routes to. The lookup claims the messages and rolls
    /// back, so pass only messages that no worker is processing.
    pub(super) async fn look_up_records(&self, messages: Vec<RoutedMessage>) -> Result<RecordLookup> {
        self.shard_set.look_up_records(messages).await
    }

    pub(super) fn is_unversioned(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Creates a survey's view of the other shards' checkpoints, or returns `None` if there is only one shard.
    pub(super) fn other_shards(&self) -> Option<OtherShards> {
        (self.mode != ShardingMode::Single)
            .then(|| OtherShards::new(Arc::clone(&self.shard_set), self.mode == ShardingMode::Versioned))
    }

    /// Creates the handle through which `shard` consults the other shards' checkpoints during one poll.
    pub(super) fn peer_check<'s>(&'s self, shard: &'s ShardContext) -> PeerCheck<'s> {
        PeerCheck(
            self.needs_peer_check()
                .then(|| Mutex::new(PeerCheckpoints::new(&self.shard_set, shard))),
        )
    }

    /// Collects the other shards' checkpoints if they must confirm that a partition's replayed deliveries can be
    /// skipped. Returns `None` if the deliveries must wait for another shard to create or migrate its checkpoint.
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

    /// Returns whether every shard has a checkpoint for the partition, current or archived, that satisfies `proves`.
    /// Always returns `true` unless the shards are unversioned, because only those must confirm each other's skips.
    /// Cancel safe.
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

    /// Forces the partition's checkpoints to be migrated to a new sharding epoch after `last`, as if the application
    /// had raised `shard_version`.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        self.resharding.assume_move(partition, last);
    }
}

/// Consults the other shards' checkpoints during one poll. Does nothing unless the shards are [unversioned].
pub(super) struct PeerCheck<'s>(Option<Mutex<PeerCheckpoints<'s>>>);

impl PeerCheck<'_> {
    /// Returns the position below which a message that routes to this shard may already have been processed in another
    /// shard.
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

    /// Returns whether the other shards rule out that any message in a batch from the gap has moved between shards.
    /// `foreign` are the batch's messages that route to other shards, and `lost` are those that route here but have no
    /// record.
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
