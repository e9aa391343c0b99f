//! Deletes old records, one batch (step) at a time.

use std::time::Duration;

use inbox_core::{ConsumerGroup, Purge, PurgeCursor, Purged, Result};
use rusqlite::types::Value;
use rusqlite::{Connection, Row};

use crate::SqliteInbox;
use crate::connection::{query, query_value};
use crate::schema::{NOW, Names, is_not_pending};

/// A record's id and group, as raw SQL values, because other applications may have written values that we cannot parse.
type RowKey = (Value, Value);

pub(super) async fn step(store: &SqliteInbox, purge: &Purge) -> Result<Purged> {
    const WHAT: &str = "purge old records";
    let request = purge.clone();
    // With a cursor, the search is short, so we run it under the write lock, where concurrent purges never pick the
    // same records. Without a cursor it can be long, so we run it on the reader.
    let found = if is_continued(purge) {
        None
    } else {
        let search = store.read(WHAT, move |sql, connection| find_old(connection, &sql.names, &request));
        Some(search.await?)
    };
    let purge = purge.clone();
    store
        .write(WHAT, move |sql, tx| {
            let found = found.map_or_else(|| find_old(tx, &sql.names, &purge), Ok)?;
            let (mut keys, cursors): (Vec<RowKey>, Vec<_>) = found.into_iter().unzip();
            // Delete in primary key order, so that rows on the same page are deleted together and no page is evicted
            // from the cache before its last change.
            keys.sort_unstable_by(|a, b| id_of(a).cmp(id_of(b)));
            let removed = delete_old(tx, &sql.names, &purge, &keys)?;
            let step = purge.step.get();
            let mut purged = Purged::new(removed.into(), cursors.len() == step as usize || removed == step);
            purged.cursor = cursors.last().copied().unwrap_or(purge.cursor);
            Ok(purged)
        })
        .await
}

/// Returns whether the next purge step will resume from this step's cursor. If not, this step must scan past all
/// records that have to be kept, or the purge would never make progress.
const fn is_continued(purge: &Purge) -> bool {
    purge.group.is_some() && purge.follows_cursors
}

/// Returns the next batch of expired records, each with the cursor that resumes after it.
fn find_old(tx: &Connection, names: &Names, purge: &Purge) -> rusqlite::Result<Vec<(RowKey, Option<PurgeCursor>)>> {
    let group = purge.group.as_ref().map(ConsumerGroup::as_str);
    let after = group.and(purge.cursor);
    let (time, id) = after.map(|after| (after.time, after.position.to_be_bytes())).unzip();
    let params = (
        group,
        age_in_millis(purge.older_than),
        purge.step.get(),
        time,
        id,
        is_continued(purge),
    );
    let sql = find_old_sql(names, purge);
    query(tx, &sql, params, |row| Ok((key_of(row)?, cursor_of(row))))
}

/// Deletes the records in `keys` that are still expired and not pending. Uses the rest of the step's limit for old
/// discarded messages and abandoned leases. Returns the number of deleted records.
fn delete_old(tx: &Connection, names: &Names, purge: &Purge, keys: &[RowKey]) -> rusqlite::Result<u32> {
    let Names { table, pending, .. } = names;
    let delete_old = format!(
        "DELETE FROM {table} WHERE event_id = ?1 AND consumer_group = ?2 AND processed_at < {NOW} - ?3
             AND NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2)"
    );
    let age = age_in_millis(purge.older_than);
    let mut statement = tx.prepare_cached(&delete_old)?;
    let mut delete = |keys: &[RowKey]| -> rusqlite::Result<u32> {
        let delete = |(id, group): &RowKey| Ok(u32::from(statement.execute((id, group, age))? == 1));
        keys.iter().map(delete).sum()
    };
    let removed = delete(keys)?;
    let group = purge.group.as_ref().map(ConsumerGroup::as_str);
    let params = (group, age, purge.step.get() - removed);
    // Delete the records of these pending rows right away, because the cursor may already be past them.
    let ended = query(tx, &delete_ended_sql(names, purge), params, key_of)?;
    Ok(removed + delete(&ended)?)
}

/// Returns the query that finds expired records. Parameters: group, minimum age, limit, the cursor's time and id, and
/// whether to include records that must be kept because their message is pending.
fn find_old_sql(names: &Names, purge: &Purge) -> String {
    let table = &names.table;
    let is_not_pending = is_not_pending(names);
    // Purging all groups needs a separate statement, because SQLite only uses the index if the group comparison is
    // unconditional.
    if purge.group.is_none() {
        // This query returns no cursor, because `PurgeCursor` cannot store which group to resume in.
        return format!(
            "SELECT event_id, consumer_group, NULL AS processed_at FROM {table} record
             WHERE coalesce(?1, ?4, ?5) IS NULL AND processed_at < {NOW} - ?2 AND (?6 OR {is_not_pending})
             LIMIT ?3"
        );
    }
    // The index implicitly ends with `event_id`, as that is part of the primary key. We query the rest of the cursor's
    // millisecond separately, so that both halves start with an index seek, however many records share a timestamp.
    format!(
        "SELECT event_id, consumer_group, processed_at FROM {table}
         WHERE consumer_group = ?1 AND processed_at = ?4 AND event_id > ?5
         UNION ALL
         SELECT event_id, consumer_group, processed_at FROM {table} record
         WHERE consumer_group = ?1 AND processed_at > coalesce(?4, -1e19) AND processed_at < {NOW} - ?2
             AND (?6 OR {is_not_pending})
         ORDER BY processed_at, event_id LIMIT ?3"
    )
}

/// Returns a statement that deletes old discarded messages, then the expired leases of messages that were never
/// redelivered. Parameters: group, minimum age, limit.
fn delete_ended_sql(Names { pending, .. }: &Names, purge: &Purge) -> String {
    let of_group = purge.group.as_ref().map_or("?1 IS NULL", |_| "consumer_group = ?1");
    format!(
        "DELETE FROM {pending} WHERE position IN (
             SELECT position FROM {pending}
             WHERE {of_group} AND state IN ('discarded', 'leased') AND available_at < {NOW} - ?2
             ORDER BY state LIMIT ?3)
         RETURNING event_id, consumer_group"
    )
}

/// Counts the records that a purge would delete.
pub(super) fn count_old(tx: &Connection, names: &Names, group: &ConsumerGroup, age: Duration) -> rusqlite::Result<u64> {
    let Names { table, pending, .. } = names;
    let count_old = format!(
        "SELECT count(*) FROM {table} record WHERE consumer_group = ?1 AND processed_at < {NOW} - ?2
             AND NOT EXISTS (SELECT 1 FROM {pending}
                             WHERE event_id = record.event_id AND consumer_group = record.consumer_group
                               AND (state <> 'discarded' OR available_at >= {NOW} - ?2))"
    );
    query_value(tx, &count_old, (group.as_str(), age_in_millis(age))).map(i64::unsigned_abs)
}

fn age_in_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

fn id_of((id, _): &RowKey) -> &[u8] {
    match id {
        Value::Blob(bytes) => bytes,
        _ => &[],
    }
}

fn key_of(row: &Row<'_>) -> rusqlite::Result<RowKey> {
    Ok((row.get("event_id")?, row.get("consumer_group")?))
}

fn cursor_of(row: &Row<'_>) -> Option<PurgeCursor> {
    Some(PurgeCursor {
        time: row.get("processed_at").ok()?,
        position: u128::from_be_bytes(row.get("event_id").ok()?),
    })
}
