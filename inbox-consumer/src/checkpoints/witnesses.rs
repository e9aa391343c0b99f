//! [`Witnesses`]: what the other [unversioned](super::unversioned) shards know of the time that one may have lost.

use std::collections::hash_map::{Entry, HashMap};
use std::time::UNIX_EPOCH;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Result};

use super::hidden_gap::records_needed_since;
use super::look::Look;
use super::other_shards::unless_without_checkpoints;
use super::replay::is_finished;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use super::shards::{Placed, Shard, has_failed};
use super::{Checkpointing, notes};

/// Lasts for one round, and reads each table at most once. If the shards have a version, there are no witnesses.
pub(super) struct Witnesses<'s> {
    setup: &'s Setup,
    read: HashMap<usize, Read<'s>>,
    has_warned: bool,
}

enum Read<'s> {
    /// `None` for a shard without checkpoints.
    Table(Option<CheckpointTable<'s>>),
    Failed,
}

impl<'s> Witnesses<'s> {
    pub(super) fn new(setup: &'s Setup) -> Self {
        Self {
            setup,
            read: HashMap::new(),
            has_warned: false,
        }
    }

    /// Returns whether they rule out a move that matters for an excerpt of a gap. They must have a record for each of the
    /// `foreign` messages that they cover. If this shard `misses` records, they must not have purged any of that time.
    pub(super) async fn explain_gap(
        &mut self,
        log: &Reader,
        look: &Look<'_>,
        own: &Checkpoint,
        mut foreign: Vec<Placed>,
        misses: bool,
    ) -> Result<bool, Failure> {
        let shards = &self.setup.shards;
        // Each shard has its own clock.
        let age = look.now.duration_since(records_needed_since(own)).unwrap_or_default();
        for (index, shard) in self.all() {
            let mut its: Vec<Placed>;
            (its, foreign) = foreign.into_iter().partition(|one| one.shard == index);
            if its.is_empty() && !misses {
                continue;
            }
            let table = self.table(index).await?;
            let explains = async {
                let Some(table) = table else {
                    return Result::<_>::Ok(!misses);
                };
                let other = table.checkpoint(&own.subscription, &own.partition)?;
                its.retain(|one| other.iter().any(|other| is_finished(other, &*log.log, &one.fetched)));
                // One whose id has a record with another payload is a dead letter there.
                its.iter_mut().for_each(Placed::ignore_payload);
                let since = table.now().checked_sub(age).unwrap_or(UNIX_EPOCH);
                Ok(shards.without_record(table, its).await?.is_empty()
                    && (!misses || notes::records_are_whole(shard, table, since).await?))
            };
            if !shards.ask(index, explains).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the position below which a message of this shard may have been processed, here or in another one.
    pub(super) async fn passed_until(&mut self, look: &Look<'_>, own: &Checkpoint) -> Result<u64, Failure> {
        let mut end = own.passed.end;
        let needs_all = look.has_moved(own) || self.setup.mode == Checkpointing::StopAtLoss;
        for (index, _) in self.all() {
            match self.table(index).await {
                Ok(table) => {
                    // Its own keeper reports a damaged row.
                    let other = table.and_then(|table| table.checkpoint(&own.subscription, &own.partition).ok()?);
                    end = end.max(other.map_or(0, |other| other.passed.end));
                }
                Err(failure) if needs_all || look.progress.floor < end => return Err(failure),
                // Nothing points to a replay, and shards continue while another one is down.
                Err(_) => self.warn_of_absence(index),
            }
        }
        Ok(end)
    }

    fn warn_of_absence(&mut self, shard: usize) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                group = %self.setup.store.group(), shard,
                "cannot ask a shard how far it has got; if messages have just moved from it to a restored shard, a replay \
                 repeats those whose records are purged. Set `Consumer::shard_version` to let the shards agree on each move"
            );
        }
    }

    fn all(&self) -> impl Iterator<Item = (usize, &'s Shard)> + use<'s> {
        let Setup { shards, shard, .. } = self.setup;
        shards.except(*shard).filter(|_| shards.are_unversioned())
    }

    async fn table(&mut self, index: usize) -> Result<Option<&CheckpointTable<'s>>, Failure> {
        let shards = &self.setup.shards;
        if !shards.has_keeper(index) {
            return Ok(None);
        }
        if let Entry::Vacant(entry) = self.read.entry(index) {
            let read = async { unless_without_checkpoints(shards.get(index).store.table().await) };
            entry.insert(shards.ask(index, read).await.map_or(Read::Failed, Read::Table));
        }
        match &self.read[&index] {
            Read::Table(table) => Ok(table.as_ref()),
            Read::Failed => Err(Failure::Shard(has_failed(index))),
        }
    }
}
