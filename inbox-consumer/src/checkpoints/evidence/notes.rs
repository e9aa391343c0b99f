//! Maintains the group's *notes*, a database row that its consumers share. The row lists the topics or queues that they
//! read, and the group's canaries.
//!
//! A *canary* is a record without a message. Purges delete the oldest records first, so while a canary exists, no newer
//! record has been purged. That lets us tell a record lost in a restore from a purged one.
//!
//! This module also removes the "do not skip" marks that `Inbox::forget` leaves, once those messages have been
//! reprocessed.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::{Delivery, MessageId, Result};

use crate::checkpoints::servers::ShardContext;

/// This limit and the next two bound the size of `GroupNotes`, which all consumers of a group share in a single
/// database row.
const MAX_SOURCE_CHARS: usize = 300;
const MAX_SOURCES: usize = 10;
const MAX_DENSE_CANARIES: usize = 100;

/// Returns how often to update the group's shared bookkeeping row. Each update adds at most one canary, a marker record
/// whose deletion reveals a purge. We need several canaries per retention period, so a short retention shortens the
/// interval.
pub(crate) fn update_interval(retention: Option<Duration>) -> Duration {
    let quarter = retention.map_or(Duration::MAX, |retention| retention / 4);
    quarter.clamp(Duration::from_secs(1), GroupNotes::INTERVAL)
}

/// Updates the bookkeeping row that the group's consumers share. Registers the topics or queue that this consumer
/// reads, maintains the canaries (marker records whose deletion reveals a purge), and tracks checkpoints that have
/// stopped advancing. Returns `false` if another consumer wrote the row first.
///
/// `active_for` is how long this consumer has continuously had partitions without being paused.
pub(crate) async fn update(
    shard: &ShardContext,
    table: &mut CheckpointTable<'_>,
    active_for: Duration,
) -> Result<bool> {
    let (now, mut notes) = (table.now(), table.notes()?);
    let current: HashSet<String> = notes.current_sources(now).map(Into::into).collect();
    notes.sources.retain(|source, _| current.contains(source));
    if let Some(source) =
        truncated_source(shard).filter(|source| current.len() < MAX_SOURCES || current.contains(source))
    {
        notes.sources.insert(source, now);
    }
    if shard.log.is_some() {
        prune_deleted_canaries(shard, &mut notes, now).await?;
        let age = |canary: &Canary| now.duration_since(canary.at).unwrap_or_default();
        // Space the canaries (marker records that show how far purges have got) at most a quarter of the retention
        // apart, until there are `MAX_DENSE_CANARIES`. To reprocess lost messages after a purge, we may need a
        // surviving canary that is half a retention older than they are. Sparse canaries would prevent that repair.
        let is_dense = notes.canaries.len() < MAX_DENSE_CANARIES;
        let max_spacing = shard
            .retention
            .filter(|_| is_dense)
            .map_or(Duration::MAX, |retention| retention / 4);
        let spacing = (notes.canaries.first().map_or(Duration::ZERO, age) / 4).min(max_spacing);
        let spacing = spacing.max(update_interval(shard.retention));
        if notes.canaries.last().is_none_or(|newest| age(newest) >= spacing) {
            // Check that we can write the row that lists the marker records before inserting another one. If we lack
            // that permission, every start would otherwise leave an untracked record behind.
            if !table.write_notes(&notes).await? {
                return Ok(false);
            }
            let canary = notes.next_canary(now);
            shard.store.insert_marker(canary.id()).await?;
            notes.canaries.push(canary);
        }
        unmark_reprocessed(shard, table).await?;
        // Purges stop waiting for a checkpoint that has been stalled too long, and only time with an active consumer
        // counts. An inactive process must not count at all. It would reset the shared timestamp, and so discard time
        // that the active ones should add.
        if !active_for.is_zero() {
            table.count_stalls(&mut notes, active_for);
        }
    }
    table.write_notes(&notes).await
}

/// At shutdown, removes this consumer's topics or queue from the shared list of what the group reads. Running consumers
/// that read the same source add it back on their next update.
pub(crate) async fn unregister_source(shard: &ShardContext, table: &mut CheckpointTable<'_>) -> Result<()> {
    let mut notes = table.notes()?;
    if let Some(source) = truncated_source(shard) {
        notes.sources.remove(&source);
    }
    table.write_notes(&notes).await?;
    unmark_reprocessed(shard, table).await
}

fn truncated_source(shard: &ShardContext) -> Option<String> {
    Some(shard.source.as_ref()?.chars().take(MAX_SOURCE_CHARS).collect())
}

/// Lets replays skip a forgotten message again once it has been reprocessed. `Inbox::forget` leaves a mark that keeps
/// checkpoints from skipping the message, and we remove that mark when the message has a record again.
async fn unmark_reprocessed(shard: &ShardContext, table: &CheckpointTable<'_>) -> Result<()> {
    let forgotten: BTreeSet<MessageId> = table.forgotten().await?.into_iter().collect();
    let missing = find_missing(shard, forgotten.iter().copied()).await?;
    for id in forgotten
        .into_iter()
        .filter(|id| !missing.contains(&Delivery::new(*id)))
    {
        table.set_forgotten(id, false).await?;
    }
    Ok(())
}

async fn find_missing(shard: &ShardContext, ids: impl Iterator<Item = MessageId>) -> Result<HashSet<Delivery>> {
    let deliveries: Vec<Delivery> = ids.map(Delivery::new).collect();
    shard.store.find_missing(&deliveries).await
}

/// Drops the canaries that no longer prove anything from `notes`. A canary is a marker record whose survival shows that
/// no newer record was purged. Once one is deleted, that no longer holds for any older canary, so we drop those too.
async fn prune_deleted_canaries(shard: &ShardContext, notes: &mut GroupNotes, now: SystemTime) -> Result<()> {
    let missing = find_missing(shard, notes.canaries.iter().map(Canary::id)).await?;
    let is_deleted = |canary: &Canary| missing.contains(&Delivery::new(canary.id()));
    if let Some(last) = notes.canaries.iter().rposition(is_deleted) {
        notes.canaries.drain(..=last);
        notes.canary_died_at = Some(now);
    }
    Ok(())
}

/// Returns whether a message that was delivered after `since` and has no record was certainly lost rather than purged.
///
/// The proof is a canary, a marker record that purges delete like any other, that predates `since` and still exists.
///
/// The message may also have been acked as a duplicate of an earlier one, whose record is older. If a purge has run
/// after `since`, the canary must therefore predate `since` by a margin: half the retention, or the time elapsed since
/// `since` if that is shorter.
pub(crate) async fn rules_out_purge(
    shard: &ShardContext,
    notes: GroupNotes,
    now: SystemTime,
    since: SystemTime,
) -> Result<bool> {
    let notes = without_deleted_canaries(shard, notes, now).await?;
    let Some(margin) = kept_since(shard, &notes, now).and_then(|kept| since.duration_since(kept).ok()) else {
        return Ok(false);
    };
    let elapsed = now.duration_since(since).unwrap_or_default();
    let needed = shard.retention.map_or(elapsed, |retention| elapsed.min(retention / 2));
    Ok(notes.canary_died_at.is_none_or(|died| died <= since) || margin >= needed)
}

/// Checks which canaries (marker records whose deletion reveals a purge) still exist in the store. Returns `notes`
/// without the deleted canaries and any older ones.
pub(crate) async fn without_deleted_canaries(
    shard: &ShardContext,
    mut notes: GroupNotes,
    now: SystemTime,
) -> Result<GroupNotes> {
    prune_deleted_canaries(shard, &mut notes, now).await?;
    Ok(notes)
}

/// Returns a time since which no record has been purged or has expired. The proof is the oldest canary in `notes`, a
/// marker record that ages like any other and still exists. Returns `None` if there is no canary.
pub(crate) fn kept_since(shard: &ShardContext, notes: &GroupNotes, now: SystemTime) -> Option<SystemTime> {
    let oldest = notes.canaries.first()?.at;
    // Do not rely on the oldest marker record alone. If the store's time to live was shortened, that record outlives
    // newer ones, so also apply the current expiry.
    let expired_until = shard.expiry.and_then(|expiry| now.checked_sub(expiry));
    Some(expired_until.map_or(oldest, |expired| oldest.max(expired)))
}
