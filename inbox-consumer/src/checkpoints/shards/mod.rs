//! [`Shards`]: coordinates checkpoints across the consumer's databases (shards). With a single database, most methods
//! return a constant.
//!
//! Each message is routed to one shard, but every shard's checkpoint describes the whole partition. Shard A thus lists
//! shard B's messages as finished too, assuming that B has processed them. Suppose that B has lost one of them, and the
//! routing then changes so that the message *moves* to A. In a replay, A would wrongly skip the message.
//!
//! There are three safeguards:
//!
//! - When B's [survey](crate::checkpoints::scan::Survey) finds that the message has no record, B marks it as unfinished
//!   in A's checkpoint. See [`other_shards`].
//! - After a [`resharding`], a position stays finished only if all shards had listed it as finished.
//! - If the application sets no `shard_version`, we are not told when the routing changes. Such [`unversioned`] shards
//!   check with each other before they skip or reprocess a message.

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

pub(super) use self::other_shards::OtherShards;
pub(super) use self::peer_checkpoints::PeerCheckpoints;
use self::resharding::Resharding;
pub(super) use self::routed_message::{RecordLookup, RoutedMessage};
use self::shard_set::ShardSet;
pub(super) use self::unversioned::{Confirmation, disagreement_error};
use crate::broker::Fetched;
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
    pub(super) resharding: Resharding,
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
    /// older configuration and must be [migrated](Resharding::migrate_checkpoints) first. `previous` is the configuration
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
            // If this process is already using a shard configuration (`previous`), also accept checkpoints that another
            // process has since migrated to a newer one. Otherwise, two processes with different shard settings would
            // keep migrating the checkpoints back and forth.
            let is_current =
                |row: &Checkpoint| row.sharding == own || (previous.is_some() && own.epoch < row.sharding.epoch);
            if stored.iter().all(is_current) {
                return Some(own);
            }
        }
        self.resharding.ready_sharding(shard, stored, partition)
    }

    /// Returns whether the partition has only ever been consumed into this one database, so that no acked message can
    /// have been processed in another shard.
    pub(super) fn has_never_been_sharded(&self, sharding: Sharding) -> bool {
        self.mode == ShardingMode::Single && sharding.epoch == 0
    }

    /// Returns whether the shards are [unversioned]. We must then consult the other shards before trusting this shard's
    /// checkpoint, because any shard may have processed a message that routes here now.
    pub(super) fn is_unversioned(&self) -> bool {
        self.mode == ShardingMode::Unversioned
    }

    /// Returns the [database name](DatabaseName), or `None` if it cannot be determined yet.
    ///
    /// A single database just uses `own`. Several shards all share one name.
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

    /// See [`ShardSet::look_up_records`].
    pub(super) async fn look_up_records(&self, messages: Vec<RoutedMessage>) -> Result<RecordLookup> {
        self.shard_set.look_up_records(messages).await
    }

    /// Creates the handle through which a [survey](crate::checkpoints::scan::Survey) reads and corrects the other
    /// shards' checkpoints. Returns `None` if there is only one shard.
    pub(super) fn other_shards(&self) -> Option<OtherShards> {
        (self.mode != ShardingMode::Single)
            .then(|| OtherShards::new(Arc::clone(&self.shard_set), self.mode == ShardingMode::Versioned))
    }

    /// Creates the handle through which `shard` asks the other shards whether they may have processed its messages. The
    /// handle caches their checkpoints and never refreshes them, so create a new one for each round of checkpoint
    /// updates.
    pub(super) fn peer_checkpoints<'s>(&'s self, shard: &'s ShardContext) -> PeerCheckpoints<'s> {
        let peers = self.shard_set.except(shard).filter(|_| self.is_unversioned());
        PeerCheckpoints::new(&self.shard_set, shard, peers.collect())
    }

    /// Fetches the evidence that we need before skipping a partition's replayed deliveries. Cancel safe.
    ///
    /// If the shards are [unversioned], all shards must agree that a message is finished, so this reads every shard's
    /// checkpoint. Otherwise, it returns `NotNeeded`.
    ///
    /// Returns `None` if the deliveries must wait, because a shard has yet to create or migrate its checkpoint.
    pub(super) async fn confirm_replay(
        &self,
        log: &LogReader,
        partition: &Arc<str>,
    ) -> Result<Option<Confirmation>, Failure> {
        if !self.is_unversioned() {
            return Ok(Some(Confirmation::NotNeeded));
        }
        let (checkpoints, shards) = (
            self.resharding.verified_checkpoints(log, partition).await?,
            self.shard_set.count(),
        );
        Ok(checkpoints.map(|checkpoints| Confirmation::Required { checkpoints, shards }))
    }
}
