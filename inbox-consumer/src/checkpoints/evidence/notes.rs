//! Keeps a group's notes up to date: its canaries, what its consumers read, and the marks of forgotten messages.
//!
//! The canaries show whether records were deleted.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::{Delivery, MessageId, Result};

use crate::checkpoints::servers::ShardContext;

/// These limits keep the row small.
const MAX_SOURCE_CHARS: usize = 300;
const MAX_SOURCES: usize = 10;
const MAX_DENSE_CANARIES: usize = 100;

/// Returns how often the notes are updated. Several canaries must fit into the retention.
pub(crate) fn update_interval(retention: Option<Duration>) -> Duration {
    let quarter = retention.map_or(Duration::MAX, |retention| retention / 4);
    quarter.clamp(Duration::from_secs(1), GroupNotes::INTERVAL)
}

/// Returns `false` if another consumer was faster. This one has been at work without a break for `active_for`.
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
        // A gap runs again only if a canary is half a retention older, also after a purge has caught up.
        let is_dense = notes.canaries.len() < MAX_DENSE_CANARIES;
        let max_spacing = shard
            .retention
            .filter(|_| is_dense)
            .map_or(Duration::MAX, |retention| retention / 4);
        let spacing = (notes.canaries.first().map_or(Duration::ZERO, age) / 4).min(max_spacing);
        let spacing = spacing.max(update_interval(shard.retention));
        if notes.canaries.last().is_none_or(|newest| age(newest) >= spacing) {
            // Without the permission to write notes, each start would leave a record behind.
            if !table.write_notes(&notes).await? {
                return Ok(false);
            }
            let canary = notes.next_canary(now);
            shard.store.insert_marker(canary.id()).await?;
            notes.canaries.push(canary);
        }
        unmark_reprocessed(shard, table).await?;
        // Otherwise, a process without partitions would use up the time that the others count.
        if !active_for.is_zero() {
            table.count_stalls(&mut notes, active_for);
        }
    }
    table.write_notes(&notes).await
}

/// Notes that this consumer stops. Others with the same source add it again.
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

/// Lets checkpoints skip a forgotten message again once it has a record.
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

/// Keeps only the canaries after the newest that was deleted.
async fn prune_deleted_canaries(shard: &ShardContext, notes: &mut GroupNotes, now: SystemTime) -> Result<()> {
    let missing = find_missing(shard, notes.canaries.iter().map(Canary::id)).await?;
    let is_deleted = |canary: &Canary| missing.contains(&Delivery::new(canary.id()));
    if let Some(last) = notes.canaries.iter().rposition(is_deleted) {
        notes.canaries.drain(..=last);
        notes.canary_died_at = Some(now);
    }
    Ok(())
}

/// Returns whether a message that was delivered after `since`, and has no record, is certainly lost rather than purged.
///
/// It may have been the second copy of an earlier message. So if records were deleted since then, the oldest that remain
/// must reach back further: by half of the retention, or by as long as has passed since.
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

/// Returns the notes without the canaries that were deleted since they were written.
pub(crate) async fn without_deleted_canaries(
    shard: &ShardContext,
    mut notes: GroupNotes,
    now: SystemTime,
) -> Result<GroupNotes> {
    prune_deleted_canaries(shard, &mut notes, now).await?;
    Ok(notes)
}

/// Returns a time since which no record was deleted for its age.
pub(crate) fn kept_since(shard: &ShardContext, notes: &GroupNotes, now: SystemTime) -> Option<SystemTime> {
    let oldest = notes.canaries.first()?.at;
    // A canary from a time with a longer expiry outlives younger records.
    let expired_until = shard.expiry.and_then(|expiry| now.checked_sub(expiry));
    Some(expired_until.map_or(oldest, |expired| oldest.max(expired)))
}
