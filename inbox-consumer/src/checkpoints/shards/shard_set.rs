//! [`ShardSet`]: all of a consumer's databases, and the function that routes messages to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use inbox_core::for_consumers::DatabaseName;
use inbox_core::operators::Sharding;
use inbox_core::{Delivery, Error, ErrorKind, Message, Result};

use super::routed_message::{RecordLookup, RoutedMessage};
use crate::checkpoints::servers::{Failure, ShardContext};
use crate::engine::options::{Options, Selector};
use crate::engine::source::sharding::shard_of;

pub(super) struct ShardSet {
    all: Vec<Arc<ShardContext>>,
    select: Option<Selector<usize>>,
    version: Option<u32>,
}

impl ShardSet {
    pub(super) fn new(all: Vec<Arc<ShardContext>>, options: &Options) -> Self {
        Self {
            all,
            select: options.shard.clone(),
            version: options.shard_version,
        }
    }

    /// Returns the shard configuration that this consumer should store in a checkpoint that currently has `last`. If
    /// the number of shards or the `shard_version` has changed, the result's `epoch` is one higher than in `last`.
    pub(super) fn sharding_after(&self, last: Sharding) -> Sharding {
        last.continued_with(self.all.len(), self.version.unwrap_or(0))
    }

    /// Returns whether the configured `shard_version` equals the one stored in `sharding`. By keeping the version, the
    /// application promises that no message has moved between shards since then.
    pub(super) fn has_same_version(&self, sharding: Sharding) -> bool {
        self.version == Some(sharding.version)
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &ShardContext> {
        self.all.iter().map(|shard| &**shard)
    }

    pub(super) fn except(&self, own: &ShardContext) -> impl Iterator<Item = &ShardContext> + use<'_> {
        let own = own.index;
        self.all().filter(move |shard| shard.index != own)
    }

    pub(super) fn shard_of(&self, message: &Message) -> usize {
        shard_of(self.select.as_ref(), self.all.len(), message).unwrap_or(0)
    }

    /// Looks up each message's record, querying only the shards that the messages route to.
    ///
    /// Pass only messages that no worker is processing. The lookup tries to insert each record and then rolls back, so
    /// it would conflict with the worker's insert.
    pub(super) async fn look_up_records(&self, messages: Vec<RoutedMessage>) -> Result<RecordLookup> {
        let mut by_shard: BTreeMap<usize, Vec<Delivery>> = BTreeMap::new();
        for message in &messages {
            by_shard.entry(message.shard).or_default().extend(message.deliveries());
        }
        let mut found = BTreeMap::new();
        for (shard, deliveries) in by_shard {
            found.insert(shard, self.all[shard].find_recorded(deliveries).await?);
        }
        let is_recorded = |message: &RoutedMessage| {
            message
                .deliveries()
                .any(|delivery| found[&message.shard].contains(&delivery))
        };
        let (recorded, missing) = messages.into_iter().partition(is_recorded);
        Ok(RecordLookup { recorded, missing })
    }

    /// Returns the [database name](DatabaseName) that all shards share.
    ///
    /// We use the first name that we find stored in a shard. If no shard has one, we store `new` in the first shard.
    /// Returns `None` if that write loses a race, or if no shard keeps checkpoints.
    pub(super) async fn resolve_database_name(&self, new: DatabaseName) -> Result<Option<DatabaseName>, Failure> {
        let mut first = None;
        for shard in self.all().filter(|shard| shard.has_checkpointer()) {
            let Some(table) = shard_request(shard, async { none_if_unsupported(shard.table().await) }).await? else {
                continue;
            };
            if let Some(name) = table.database_name()? {
                return Ok(Some(name));
            }
            first.get_or_insert((shard, table));
        }
        let Some((shard, mut table)) = first else {
            return Ok(None);
        };
        Ok(shard_request(shard, table.write_database_name(&new))
            .await?
            .then_some(new))
    }
}

/// Runs a request against `shard`, and turns any database error into a retryable [`Failure::Shard`].
///
/// Each shard's [checkpointer](crate::checkpoints::checkpointer) stops on a permanent database error. These tasks also
/// query each other's shards. Without this conversion, one broken shard could stop the tasks of the healthy ones.
pub(super) async fn shard_request<T, E: Into<Failure>>(
    shard: &ShardContext,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    // Fail fast if the shard is known to be down. Waiting for its timeout would delay the checkpoint updates of the
    // healthy shards.
    if shard.health.has_waiters() {
        return Err(Failure::Shard(shard_unavailable(shard.index)));
    }
    request.await.map_err(|failure| match failure.into() {
        Failure::Store(error) => Failure::Shard(shard_unavailable(shard.index).with_source(error)),
        failure => failure,
    })
}

pub(super) fn shard_unavailable(shard: usize) -> Error {
    let text = format!("the checkpoints need all shards now, but number {shard} has failed");
    Error::new(ErrorKind::Unavailable, text)
}

/// Maps errors that mean "this shard cannot keep checkpoints" to `None`. Such a shard runs without checkpoints and
/// skips nothing, so callers can ignore it.
pub(super) fn none_if_unsupported<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Schema | ErrorKind::Unsupported | ErrorKind::Denied
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}
