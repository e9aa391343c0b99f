//! Without a shard version, messages may have moved at any start. A checkpoint then proves nothing about a message by itself:
//! it may have covered that on trust in a shard that has lost it since. So the shards check each other.
//!
//! - A gap is checked against the records of [all shards](explain_gap).
//! - A replay is in doubt as far as [any shard has got](passed_until).
//! - It is skipped where all shards [confirm](Confirmation) that. Before a message in doubt runs, the consumer
//!   [assumes a move](Resharding::assume_move).

use std::time::UNIX_EPOCH;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Result};

use super::hidden_gap::records_needed_since;
use super::look::Look;
use super::other_shards::unless_without_checkpoints;
use super::replay::{Past, is_finished};
use super::resharding::Resharding;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use super::shards::{Placed, Shard};
use super::{Question, notes};

/// What the checkpoints of all shards say about waiting deliveries.
pub(super) enum Confirmation {
    NotNeeded,
    Votes(Vec<Checkpoint>),
}

impl Confirmation {
    /// Returns `None` if the deliveries have to wait for another keeper. Cancel safe.
    pub(super) async fn read(
        setup: &Setup,
        resharding: &Resharding,
        log: &Reader,
        replayed: &[&Question],
    ) -> Result<Option<Self>, Failure> {
        if replayed.is_empty() || !setup.shards.are_unversioned() {
            return Ok(Some(Self::NotNeeded));
        }
        let partitions = replayed.iter().map(|one| &one.position.partition).collect();
        Ok(resharding.votes(log, &partitions).await?.map(Self::Votes))
    }

    /// Returns whether a delivery that this shard's checkpoint covers is finished.
    pub(super) fn holds_for(&self, setup: &Setup, log: &Reader, question: &Question) -> bool {
        let Self::Votes(votes) = self else { return true };
        let confirms = |vote: &&Checkpoint| {
            *vote.partition == *question.position.partition && question.past(vote, &*log.log) == Past::Finished
        };
        votes.iter().filter(confirms).count() == setup.shards.count()
    }
}

/// Returns whether the other shards rule out a move that matters for an excerpt of a gap. They must have a record for each of the
/// `foreign` messages that they cover. If this shard `misses` records, they must not have purged any of that time.
pub(super) async fn explain_gap(
    setup: &Setup,
    log: &Reader,
    look: &Look<'_>,
    own: &Checkpoint,
    mut foreign: Vec<Placed>,
    misses: bool,
) -> Result<bool, Failure> {
    // Each shard has its own clock.
    let age = look.now.duration_since(records_needed_since(own)).unwrap_or_default();
    for (index, shard) in others(setup) {
        let mut its: Vec<Placed>;
        (its, foreign) = foreign.into_iter().partition(|one| one.shard == index);
        let explains = async {
            let Some(table) = table_of(shard).await? else {
                return Result::<_>::Ok(!misses);
            };
            let other = table.checkpoint(&own.subscription, &own.partition)?;
            its.retain(|one| other.iter().any(|other| is_finished(other, &*log.log, &one.fetched)));
            let since = table.now().checked_sub(age).unwrap_or(UNIX_EPOCH);
            Ok(setup.shards.without_record(&table, its).await?.is_empty()
                && (!misses || notes::records_are_whole(shard, &table, since).await?))
        };
        if !setup.shards.ask(index, explains).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the position below which a message of this shard may have been processed, here or in another one.
pub(super) async fn passed_until(setup: &Setup, look: &Look<'_>, own: &Checkpoint) -> Result<u64, Failure> {
    let mut end = own.passed.end;
    for (index, shard) in others(setup) {
        let read = async {
            table_of(shard)
                .await?
                .map_or(Ok(None), |table| table.checkpoint(&own.subscription, &own.partition))
        };
        match setup.shards.ask(index, read).await {
            Ok(other) => end = end.max(other.map_or(0, |other| other.passed.end)),
            Err(failure) if look.has_moved(own) || look.progress.floor < end => return Err(failure),
            // Nothing points to a replay, and shards continue while another one is down.
            Err(_) => tracing::warn!(
                group = %setup.store.group(), partition = own.partition, shard = index,
                "cannot ask a shard how far it has got; if messages have just moved from it to a restored shard, a replay \
                 repeats those whose records are purged. Set `Consumer::shard_version` to rule that out"
            ),
        }
    }
    Ok(end)
}

/// There are none to ask if the shards have a version.
fn others(setup: &Setup) -> impl Iterator<Item = (usize, &Shard)> {
    setup
        .shards
        .except(setup.shard)
        .filter(|_| setup.shards.are_unversioned())
}

async fn table_of(shard: &Shard) -> Result<Option<CheckpointTable<'_>>> {
    if !shard.has_keeper() {
        return Ok(None);
    }
    unless_without_checkpoints(shard.store.table().await)
}
