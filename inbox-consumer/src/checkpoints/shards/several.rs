//! [`Several`]: the databases of a consumer, and how it divides messages among them.

use std::collections::BTreeMap;
use std::sync::Arc;

use inbox_core::for_consumers::DatabaseName;
use inbox_core::operators::Sharding;
use inbox_core::{Delivery, Error, ErrorKind, Message, Result};

use super::placed::{Placed, Sorted};
use crate::checkpoints::servers::{Failure, Site};
use crate::engine::options::{Options, Selector};
use crate::engine::source::sharding::shard_of;

pub(super) struct Several {
    all: Vec<Arc<Site>>,
    select: Option<Selector<usize>>,
    version: Option<u32>,
}

impl Several {
    pub(super) fn new(all: Vec<Arc<Site>>, options: &Options) -> Self {
        Self {
            all,
            select: options.shard.clone(),
            version: options.shard_version,
        }
    }

    /// Returns this consumer's sharding in a partition that has had `last`.
    pub(super) fn sharding_after(&self, last: Sharding) -> Sharding {
        last.continued_with(self.all.len(), self.version.unwrap_or(0))
    }

    /// Returns whether the application promises that no message has moved since a sharding.
    pub(super) fn have_version_of(&self, sharding: Sharding) -> bool {
        self.version == Some(sharding.version)
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Site> {
        self.all.iter().map(|site| &**site)
    }

    pub(super) fn except(&self, own: &Site) -> impl Iterator<Item = &Site> + use<'_> {
        let own = own.shard;
        self.all().filter(move |site| site.shard != own)
    }

    pub(super) fn shard_of(&self, message: &Message) -> usize {
        shard_of(self.select.as_ref(), self.all.len(), message).unwrap_or(0)
    }

    /// Asks only the shards that the messages belong to. No worker may have these.
    pub(super) async fn sort_by_records(&self, messages: Vec<Placed>) -> Result<Sorted> {
        let mut by_shard: BTreeMap<usize, Vec<Delivery>> = BTreeMap::new();
        for one in &messages {
            by_shard.entry(one.shard).or_default().extend(one.deliveries());
        }
        let mut found = BTreeMap::new();
        for (shard, deliveries) in by_shard {
            found.insert(shard, self.all[shard].recorded(deliveries).await?);
        }
        let is_recorded = |one: &Placed| one.deliveries().any(|delivery| found[&one.shard].contains(&delivery));
        let (recorded, missing) = messages.into_iter().partition(is_recorded);
        Ok(Sorted { recorded, missing })
    }

    /// Returns the name of the first shard that has one. If none has, the first shard gets it.
    pub(super) async fn name(&self, new: DatabaseName) -> Result<Option<DatabaseName>, Failure> {
        let mut first = None;
        for site in self.all().filter(|site| site.has_keeper()) {
            let Some(table) = ask(site, async { unless_without_checkpoints(site.table().await) }).await? else {
                continue;
            };
            if let Some(name) = table.database_name()? {
                return Ok(Some(name));
            }
            first.get_or_insert((site, table));
        }
        let Some((site, mut table)) = first else {
            return Ok(None);
        };
        Ok(ask(site, table.write_database_name(&new)).await?.then_some(new))
    }
}

/// Runs a request to a shard, and makes each failure of its store worth waiting for. Only its own keeper decides to give up.
pub(super) async fn ask<T, E: Into<Failure>>(
    site: &Site,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure> {
    // Its time limit would slow down the rounds of the others.
    if site.health.is_awaited() {
        return Err(Failure::Shard(has_failed(site.shard)));
    }
    request.await.map_err(|failure| match failure.into() {
        Failure::Store(error) => Failure::Shard(has_failed(site.shard).with_source(error)),
        failure => failure,
    })
}

pub(super) fn has_failed(shard: usize) -> Error {
    let text = format!("the checkpoints need all shards now, but number {shard} has failed");
    Error::new(ErrorKind::Unavailable, text)
}

/// Returns `None` for a shard whose own keeper gives up, and so skips nothing.
pub(super) fn unless_without_checkpoints<T>(result: Result<T>) -> Result<Option<T>> {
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
