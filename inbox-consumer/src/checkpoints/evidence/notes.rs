//! Maintains the group's [notes](GroupNotes), and uses the [canaries](Canary) listed there to tell a record lost in a
//! restore from a purged one.
//!
//! This module also removes the "do not skip" marks that `Inbox::forget` leaves, once those messages have been
//! reprocessed.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::{Delivery, MessageId, Result};

use crate::checkpoints::servers::ShardContext;

/// This limit and the next two keep `GroupNotes` small, because it is stored in a single database row.
const MAX_SOURCE_CHARS: usize = 300;
const MAX_SOURCES: usize = 10;
const MAX_DENSE_CANARIES: usize = 100;

/// Returns how often to call [`update`]: every quarter of the `retention`, but at least one second and at most
/// `GroupNotes::INTERVAL` apart.
///
/// Each call can insert only one [canary](Canary). With a longer interval, the canaries would be too far apart to show
/// how far purges have got.
pub(crate) fn update_interval(retention: Option<Duration>) -> Duration {
    let quarter = retention.map_or(Duration::MAX, |retention| retention / 4);
    quarter.clamp(Duration::from_secs(1), GroupNotes::INTERVAL)
}

/// Updates the group's [notes](GroupNotes). Returns `false` if another consumer wrote the row first.
///
/// The row lists:
///
/// - the topics or queues that the consumers read;
/// - the [canaries](Canary);
/// - the checkpoints that have stopped advancing, and for how long.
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
        prune_canaries(shard, &mut notes, now).await?;
        let age = |canary: &Canary| now.duration_since(canary.at).unwrap_or_default();
        // We rerun a lost message only if a canary rules out a purge, and that canary may have to be half a retention
        // older than the message. Purges delete canaries after a full retention, so widely spaced ones could leave none
        // that is old enough. Keep them at most a quarter of the retention apart, unless we already have
        // `MAX_DENSE_CANARIES`.
        let is_dense = notes.canaries.len() < MAX_DENSE_CANARIES;
        let max_spacing = shard
            .retention
            .filter(|_| is_dense)
            .map_or(Duration::MAX, |retention| retention / 4);
        let spacing = (notes.canaries.first().map_or(Duration::ZERO, age) / 4).min(max_spacing);
        let spacing = spacing.max(update_interval(shard.retention));
        if notes.canaries.last().is_none_or(|newest| age(newest) >= spacing) {
            // We are about to insert a canary and save its id in `notes`. First check that we are allowed to write
            // `notes`. Otherwise, every restart would insert a record and then fail to save its id.
            if !table.write_notes(&notes).await? {
                return Ok(false);
            }
            let canary = notes.next_canary(now);
            shard.store.insert_marker(canary.id()).await?;
            notes.canaries.push(canary);
        }
        unmark_reprocessed(shard, table).await?;
        // Track how long each checkpoint has been stuck. A stuck checkpoint delays purges, but only up to a time limit.
        //
        // Skip this if we are inactive. Each call adds the time since any consumer's previous call, capped at
        // `active_for`. Our call would add zero, and the next active consumer would count only from our call on.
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

/// Removes from `notes` the newest canary that is gone from the store, and all older canaries.
///
/// If Tuesday's [canary](Canary) is gone, Monday's no longer proves that all newer records exist, even if Monday's is
/// still there.
pub(crate) async fn prune_canaries(shard: &ShardContext, notes: &mut GroupNotes, now: SystemTime) -> Result<()> {
    let missing = find_missing(shard, notes.canaries.iter().map(Canary::id)).await?;
    let is_deleted = |canary: &Canary| missing.contains(&Delivery::new(canary.id()));
    if let Some(last) = notes.canaries.iter().rposition(is_deleted) {
        notes.canaries.drain(..=last);
        notes.canary_died_at = Some(now);
    }
    Ok(())
}

/// Returns whether we can rule out a purge as the reason why a message delivered after `since` has no record.
///
/// That takes a [canary](Canary) from before `since` that still exists. If a purge has run after `since`, the canary
/// must be older by a margin.
pub(crate) async fn rules_out_purge(
    shard: &ShardContext,
    mut notes: GroupNotes,
    now: SystemTime,
    since: SystemTime,
) -> Result<bool> {
    prune_canaries(shard, &mut notes, now).await?;
    let Some(margin) = kept_since(shard, &notes, now).and_then(|kept| since.duration_since(kept).ok()) else {
        return Ok(false);
    };
    // The message may have been a duplicate. In that case it never got its own record, and the original's record may be
    // much older than `since`. If a purge has run after `since`, it may have deleted that older record. We then require
    // the records to be intact for some time before `since` too: half the retention, or `elapsed` if that is shorter.
    let elapsed = now.duration_since(since).unwrap_or_default();
    let needed = shard.retention.map_or(elapsed, |retention| elapsed.min(retention / 2));
    Ok(notes.canary_died_at.is_none_or(|died| died <= since) || margin >= needed)
}

/// Returns a time such that no record written after it has been purged or has expired.
///
/// The result is based on the oldest [canary](Canary) in `notes`. Returns `None` if there is no canary.
pub(crate) fn kept_since(shard: &ShardContext, notes: &GroupNotes, now: SystemTime) -> Option<SystemTime> {
    let oldest = notes.canaries.first()?.at;
    // Records can also expire, and not always oldest first. If the time to live was shortened, new records expire
    // before old ones that were written with the longer setting. Assume that anything older than the current time to
    // live may be gone.
    let expired_until = shard.expiry.and_then(|expiry| now.checked_sub(expiry));
    Some(expired_until.map_or(oldest, |expired| oldest.max(expired)))
}
