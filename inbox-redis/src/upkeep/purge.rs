//! Deletes and counts old records.
//!
//! No index orders the records by age, because it would cost memory and a command per claim. A purge therefore scans
//! all keys in the database.

use std::collections::BTreeMap;
use std::time::Duration;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoints, ConsumerGroup, Key, MessageId, Purge, PurgeCursor, Purged, Result, duration_to_ticks};

use crate::checkpoints::is_seal;
use crate::connection::{Database, Scan};
use crate::schema::record::MICROSECOND;
use crate::schema::{ScriptCall, lua};

/// The number of `SCAN` pages after which a step returns its cursor, even if it has found little to delete.
const MAX_PAGES: u32 = 20;

/// Runs one step of a purge. The position of its cursor is a `SCAN` cursor, which is 0 at the start.
pub(crate) async fn step(db: &Database, checkpoints: &dyn Checkpoints, purge: &Purge) -> Result<Purged> {
    let group = purge.group.as_ref();
    // Deleting by age would also ignore a longer retention that the builder has set.
    if purge.is_periodic && group.is_some_and(|group| db.retention_of(group).is_some()) {
        return Ok(Purged::default());
    }
    db.old_keys().await?;
    let position = purge.cursor.map_or(0, |cursor| cursor.position);
    let mut position = u64::try_from(position).unwrap_or_default();
    let mut keys = match group {
        Some(group) if position == 0 => canaries(checkpoints, group).await?,
        _ => Vec::new(),
    };
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    scan.cursor = Some(position);
    let (mut removed, mut pages) = (0, 0);
    loop {
        removed += delete(db, &mut scan, purge, &keys, removed).await?;
        // Stay at this page if the step is full, because the page may have more old records.
        if removed == u64::from(purge.step.get()) {
            break;
        }
        let Some(next) = scan.cursor else {
            return Ok(Purged::new(removed, false));
        };
        position = next;
        if purge.follows_cursors && pages == MAX_PAGES {
            break;
        }
        let names = scan.next().await?.unwrap_or_default();
        keys = db.keys.parse_messages(&names);
        pages += 1;
    }
    let position = position.into();
    Ok(Purged::new(removed, true).continued_at(PurgeCursor { time: 0, position }))
}

/// Returns the keys of the group's canaries, which a purge must delete first.
///
/// Consumers conclude from a canary that no newer record was purged, so they would rerun a message whose record is
/// missing. A scan finds the records in no particular order, and can be interrupted.
async fn canaries(checkpoints: &dyn Checkpoints, group: &ConsumerGroup) -> Result<Vec<Key>> {
    let table = CheckpointTable::read(checkpoints, group).await;
    let canaries = match table.and_then(|table| table.notes()) {
        // This user or server has no checkpoints.
        Err(error) if !error.is_retryable() => Vec::new(),
        notes => notes?.canaries,
    };
    let keys = canaries.iter().map(|canary| Key::new(group.clone(), canary.id()));
    Ok(keys.collect())
}

/// Deletes the old records among `keys`, until the step is full. Returns their number.
async fn delete(db: &Database, scan: &mut Scan<'_>, purge: &Purge, keys: &[Key], removed: u64) -> Result<u64> {
    let mut groups = BTreeMap::<_, Vec<MessageId>>::new();
    let may_go = |key: &&Key| purge.is_of(key.group().as_str()) && (purge.older_than.is_zero() || !is_seal(key));
    for key in keys.iter().filter(may_go) {
        groups.entry(key.group()).or_default().push(key.id());
    }
    let mut deleted = 0;
    for (group, ids) in groups {
        let limit = u64::from(purge.step.get()) - removed - deleted;
        let call = script(db, group, purge.older_than).arg(limit);
        let call = call.args(ids.iter().map(MessageId::to_string));
        deleted += scan.connection.call::<u64>(None, &call, "delete old records").await?;
    }
    Ok(deleted)
}

pub(crate) async fn count_old(db: &Database, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
    db.old_keys().await?;
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    let mut count = 0;
    while let Some(names) = scan.next().await? {
        let records = names.iter().filter_map(|name| db.keys.parse_record(name));
        let of_group = records.filter(|key| key.group() == group && !is_seal(key));
        let ids: Vec<String> = of_group.map(|key| key.id().to_string()).collect();
        if !ids.is_empty() {
            let call = script(db, group, older_than).arg("count").arg(ids);
            count += scan.connection.call::<u64>(None, &call, "count old records").await?;
        }
    }
    Ok(count)
}

fn script(db: &Database, group: &ConsumerGroup, older_than: Duration) -> ScriptCall {
    let age = duration_to_ticks(older_than, MICROSECOND);
    db.script(lua!("age", "purge"), group).arg(age)
}
