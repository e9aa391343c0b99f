//! [`Witnesses`]: what the other [unversioned](super::unversioned) shards know of the time that one may have lost.

use std::collections::hash_map::{Entry, HashMap};
use std::time::UNIX_EPOCH;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Delivery, Result};

use super::placed::Placed;
use super::several::{Several, ask, has_failed, unless_without_checkpoints};
use crate::checkpoints::evidence::notes;
use crate::checkpoints::ledger::{Look, is_finished, records_needed_since};
use crate::checkpoints::servers::{Failure, Reader, Site};
use crate::engine::options::Checkpointing;

/// Lasts for one round, and reads each table at most once.
pub(super) struct Witnesses<'s> {
    shards: &'s Several,
    site: &'s Site,
    read: HashMap<usize, Read<'s>>,
    has_warned: bool,
}

pub(super) struct GapExcerpt {
    /// The messages of other shards.
    pub(super) foreign: Vec<Placed>,
    /// The messages of this shard that have no record in it.
    pub(super) lost: Vec<Delivery>,
}

enum Read<'s> {
    /// `None` for a shard without checkpoints.
    Table(Option<CheckpointTable<'s>>),
    Failed,
}

impl<'s> Witnesses<'s> {
    pub(super) fn new(shards: &'s Several, site: &'s Site) -> Self {
        Self {
            shards,
            site,
            read: HashMap::new(),
            has_warned: false,
        }
    }

    /// Returns whether they rule out a move that matters for an excerpt of a gap. They must have a record for each of the
    /// `foreign` messages that they cover. They must have none for a `lost` one, and must not have purged any of that time.
    pub(super) async fn explain_gap(
        &mut self,
        log: &Reader,
        look: &Look<'_>,
        own: &Checkpoint,
        GapExcerpt { mut foreign, lost }: GapExcerpt,
    ) -> Result<bool, Failure> {
        let (shards, misses) = (self.shards, !lost.is_empty());
        // Each shard has its own clock.
        let age = look.now.duration_since(records_needed_since(own)).unwrap_or_default();
        for shard in shards.except(self.site) {
            let mut its: Vec<Placed>;
            (its, foreign) = foreign.into_iter().partition(|one| one.shard == shard.shard);
            if its.is_empty() && !misses {
                continue;
            }
            let table = self.table(shard).await?;
            let explains = async {
                let Some(table) = table else {
                    return Result::<_>::Ok(!misses);
                };
                let other = table.checkpoint(&own.subscription, &own.partition)?;
                its.retain(|one| other.iter().any(|other| is_finished(other, &*log.log, &one.fetched)));
                // One whose id has a record with another payload is a dead letter there.
                for one in &mut its {
                    one.delivery = one.delivery.id().into();
                }
                let since = table.now().checked_sub(age).unwrap_or(UNIX_EPOCH);
                let missing = shards.sort_by_records(its).await?.missing;
                if !missing.is_empty() {
                    let forgotten = table.forgotten().await?;
                    if missing.iter().any(|one| !forgotten.contains(&one.delivery.id())) {
                        return Ok(false);
                    }
                }
                if misses && !shard.recorded(lost.clone()).await?.is_empty() {
                    return Ok(false);
                }
                Ok(!misses || notes::records_are_whole(shard, table.notes()?, table.now(), since).await?)
            };
            if !ask(shard, explains).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the position below which a message of this shard may have been processed, here or in another one.
    pub(super) async fn passed_until(&mut self, look: &Look<'_>, own: &Checkpoint) -> Result<u64, Failure> {
        let mut end = own.passed.end;
        let needs_all = look.has_moved(own) || self.site.mode == Checkpointing::StopAtLoss;
        for shard in self.shards.except(self.site) {
            match self.table(shard).await {
                Ok(table) => {
                    // Its own keeper reports a damaged row.
                    let other = table.and_then(|table| table.checkpoint(&own.subscription, &own.partition).ok()?);
                    end = end.max(other.map_or(0, |other| other.passed.end));
                }
                Err(failure) if needs_all || look.progress.floor < end => return Err(failure),
                // Nothing points to a replay, and shards continue while another one is down.
                Err(_) => self.warn_of_absence(shard.shard),
            }
        }
        Ok(end)
    }

    fn warn_of_absence(&mut self, shard: usize) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                group = %self.site.store.group(), shard,
                "cannot ask a shard how far it has got; if messages have just moved from it to a restored shard, a replay \
                 repeats those whose records are purged. Set `Consumer::shard_version` to let the shards agree on each move"
            );
        }
    }

    async fn table(&mut self, shard: &'s Site) -> Result<Option<&CheckpointTable<'s>>, Failure> {
        if !shard.has_keeper() {
            return Ok(None);
        }
        if let Entry::Vacant(entry) = self.read.entry(shard.shard) {
            let read = async { unless_without_checkpoints(shard.table().await) };
            entry.insert(ask(shard, read).await.map_or(Read::Failed, Read::Table));
        }
        match &self.read[&shard.shard] {
            Read::Table(table) => Ok(table.as_ref()),
            Read::Failed => Err(Failure::Shard(has_failed(shard.shard))),
        }
    }
}
