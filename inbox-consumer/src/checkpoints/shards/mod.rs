//! [`Shards`]: coordinates checkpoints across the consumer's databases (shards). With a single database, most methods
//! return a constant.
//!
//! Each shard's checkpoint also lists the other shards' messages as finished, assuming that those shards have processed
//! them. If that is wrong and a message later moves to this shard, we would skip it unprocessed. There are three
//! safeguards:
//!
//! - When a shard's background scan finds one of its own messages without a record, it removes that position from the
//!   checkpoints of the [`other_shards`].
//! - After a [`resharding`], a position stays finished only if all shards had listed it as finished.
//! - Without a `shard_version`, messages can move unannounced. Such [`unversioned`] shards check with each other before
//!   they skip or reprocess a message.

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
    /// There are several shards, but the application has set no `shard_version`. It may therefore change how messages
    /// are routed to shards without the checkpoints showing it.
    Unversioned,
}

/// The checkpoint operations that involve more than one shard (database). Each shard has its own checkpointer task.
/// They all share this value, and pass in their own [`ShardContext`].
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

    /// Returns the shard configuration to use for a partition. Returns `None` if its `stored` checkpoints are from an
    /// older configuration and must be [migrated](Self::migrate_checkpoints) first. `previous` is the configuration
    /// that this process last used for the partition.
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
            // Once this process has settled on a shard configuration, it accepts checkpoints written under a newer one.
            // Otherwise, two processes with different shard settings would keep migrating the checkpoints back and
            // forth.
            let is_current =
                |row: &Checkpoint| row.sharding == own || (previous.is_some() && own.epoch < row.sharding.epoch);
            if stored.iter().all(is_current) {
                return Some(own);
            }
        }
        self.resharding.ready_sharding(shard, stored, partition)
    }

    /// Migrates a partition's checkpoints in all shards to this consumer's number of shards and `shard_version`, so
    /// that [`ready_sharding`](Self::ready_sharding) accepts them. Also tries to migrate the partitions in `others`.
    /// Cancel safe.
    pub(super) async fn migrate_checkpoints(
        &self,
        shard: &ShardContext,
        log: &LogReader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        self.resharding.migrate_checkpoints(shard, log, partition, others).await
    }

    /// Logs an error if `shard` has no checkpoint for the partition although it has been resharded. A resharding gives
    /// every shard a checkpoint, so this shard was probably restored from an older backup. Cancel safe.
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

    /// Returns the name with which we tag acks at the broker, to tell them from the acks of a consumer that uses
    /// another database. All shards share one name, while a single database keeps its `own`. Returns `None` if the name
    /// cannot be determined yet.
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

    /// Looks up each message's record in the shard that the message routes to. Pass only messages that no worker is
    /// processing, because the lookup claims each message as a worker would, and then rolls back.
    pub(super) async fn look_up_records(&self, messages: Vec<RoutedMessage>) -> Result<RecordLookup> {
        self.shard_set.look_up_records(messages).await
    }

    pub(super) fn is_unversioned(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Creates the handle through which a survey, the background scan for older processed messages, reads and corrects
    /// the other shards' checkpoints. Returns `None` if there is only one shard.
    pub(super) fn other_shards(&self) -> Option<OtherShards> {
        (self.mode != ShardingMode::Single)
            .then(|| OtherShards::new(Arc::clone(&self.shard_set), self.mode == ShardingMode::Versioned))
    }

    /// Creates the handle through which `shard` asks the other shards whether they may have processed its messages. The
    /// handle caches their checkpoints, so use it for only one poll of the database and the broker.
    pub(super) fn peer_check<'s>(&'s self, shard: &'s ShardContext) -> PeerCheck<'s> {
        PeerCheck(
            self.needs_peer_check()
                .then(|| Mutex::new(PeerCheckpoints::new(&self.shard_set, shard))),
        )
    }

    /// Collects what we need from the other shards before skipping a partition's replayed deliveries. Without a
    /// `shard_version`, that is all their checkpoints, and otherwise nothing. Returns `None` if the deliveries must
    /// wait for a shard to create or migrate its checkpoint. Cancel safe.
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

    /// Returns whether every shard has a checkpoint for the partition that satisfies `proves`. Archived checkpoints
    /// count too, such as those from before the log was replaced.
    ///
    /// Shards need each other's confirmation only if there are several and no `shard_version` is set. In all other
    /// cases, this returns `true`. Cancel safe.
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

    /// Treats the partition as resharded since the shard configuration `last`, as if the application had raised
    /// `shard_version`. All shards must then reconcile their checkpoints before they continue.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        self.resharding.assume_move(partition, last);
    }
}

/// Asks the other shards whether they may have processed a message that now routes to this one. Does nothing unless the
/// shards are [unversioned]: without a `shard_version`, messages can move between them unannounced.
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

    /// Returns whether the other shards rule out that any message in a batch has moved between shards. The batch comes
    /// from a gap, a range of acked messages that we are checking for lost commits. A moved message could look lost
    /// here although another shard processed it.
    ///
    /// `foreign` are the batch's messages that route to other shards. `lost` are those that route here but have no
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
