//! Keeps a group's notes up to date: its canaries, what its consumers read, and the marks of forgotten messages.
//!
//! The canaries show whether records were deleted.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{Canary, CheckpointTable, GroupNotes};
use inbox_core::{Delivery, MessageId, Result};

use crate::checkpoints::servers::Site;

/// These limits keep the row small.
const LONGEST_SOURCE: usize = 300;
const MOST_SOURCES: usize = 10;

/// Returns how often the notes are updated. Several canaries must fit into the retention.
pub(crate) fn interval(retention: Option<Duration>) -> Duration {
    let quarter = retention.map_or(Duration::MAX, |retention| retention / 4);
    quarter.clamp(Duration::from_secs(1), GroupNotes::INTERVAL)
}

/// Returns `false` if another consumer was faster. This one has been at work without a break for `at_work_for`.
pub(crate) async fn update(site: &Site, table: &mut CheckpointTable<'_>, at_work_for: Duration) -> Result<bool> {
    let (now, mut notes) = (table.now(), table.notes()?);
    let current: HashSet<String> = notes.current_sources(now).map(Into::into).collect();
    notes.sources.retain(|source, _| current.contains(source));
    if let Some(source) = source(site).filter(|source| current.len() < MOST_SOURCES || current.contains(source)) {
        notes.sources.insert(source, now);
    }
    if site.log.is_some() {
        bury_canaries(site, &mut notes, now).await?;
        let age = |canary: &Canary| now.duration_since(canary.at).unwrap_or_default();
        let spacing = interval(site.retention).max(notes.canaries.first().map_or(Duration::ZERO, age) / 4);
        if notes.canaries.last().is_none_or(|newest| age(newest) >= spacing) {
            // Without the permission to write notes, each start would leave a record behind.
            if !table.write_notes(&notes).await? {
                return Ok(false);
            }
            let canary = notes.next_canary(now);
            site.store.record(canary.id()).await?;
            notes.canaries.push(canary);
        }
        remove_used_marks(site, table).await?;
        table.count_stalls(&mut notes, at_work_for);
    }
    table.write_notes(&notes).await
}

/// Notes that this consumer stops. Others with the same source add it again.
pub(crate) async fn leave(site: &Site, table: &mut CheckpointTable<'_>) -> Result<()> {
    let mut notes = table.notes()?;
    if let Some(source) = source(site) {
        notes.sources.remove(&source);
    }
    table.write_notes(&notes).await?;
    remove_used_marks(site, table).await
}

fn source(site: &Site) -> Option<String> {
    Some(site.source.as_ref()?.chars().take(LONGEST_SOURCE).collect())
}

/// Lets checkpoints skip a forgotten message again once it has a record.
async fn remove_used_marks(site: &Site, table: &CheckpointTable<'_>) -> Result<()> {
    let forgotten: BTreeSet<MessageId> = table.forgotten().await?.into_iter().collect();
    let missing = missing(site, forgotten.iter().copied()).await?;
    for id in forgotten
        .into_iter()
        .filter(|id| !missing.contains(&Delivery::new(*id)))
    {
        table.set_forgotten(id, false).await?;
    }
    Ok(())
}

async fn missing(site: &Site, ids: impl Iterator<Item = MessageId>) -> Result<HashSet<Delivery>> {
    let deliveries: Vec<Delivery> = ids.map(Delivery::new).collect();
    site.store.missing(&deliveries).await
}

/// Keeps only the canaries after the newest that was deleted.
async fn bury_canaries(site: &Site, notes: &mut GroupNotes, now: SystemTime) -> Result<()> {
    let missing = missing(site, notes.canaries.iter().map(Canary::id)).await?;
    let is_dead = |canary: &Canary| missing.contains(&Delivery::new(canary.id()));
    if let Some(last) = notes.canaries.iter().rposition(is_dead) {
        notes.canaries.drain(..=last);
        notes.canary_died_at = Some(now);
    }
    Ok(())
}

/// Returns whether a message that was delivered after `since`, and has no record, is certainly lost rather than purged.
///
/// It may have been the second copy of an earlier message. So if records were deleted since then, the oldest that remain
/// must reach back further: by half of the retention, or by as long as has passed since.
pub(crate) async fn records_are_whole(
    site: &Site,
    notes: GroupNotes,
    now: SystemTime,
    since: SystemTime,
) -> Result<bool> {
    let notes = current(site, notes, now).await?;
    let Some(margin) = kept_since(site, &notes, now).and_then(|kept| since.duration_since(kept).ok()) else {
        return Ok(false);
    };
    let passed = now.duration_since(since).unwrap_or_default();
    let needed = site.retention.map_or(passed, |retention| passed.min(retention / 2));
    Ok(notes.canary_died_at.is_none_or(|died| died <= since) || margin >= needed)
}

/// Returns the notes without the canaries that were deleted since they were written.
pub(crate) async fn current(site: &Site, mut notes: GroupNotes, now: SystemTime) -> Result<GroupNotes> {
    bury_canaries(site, &mut notes, now).await?;
    Ok(notes)
}

/// Returns a time since which no record was deleted for its age.
pub(crate) fn kept_since(site: &Site, notes: &GroupNotes, now: SystemTime) -> Option<SystemTime> {
    let oldest = notes.canaries.first()?.at;
    // A canary from a time with a longer expiry outlives younger records.
    let expired_until = site.expiry.and_then(|expiry| now.checked_sub(expiry));
    Some(expired_until.map_or(oldest, |expired| oldest.max(expired)))
}
