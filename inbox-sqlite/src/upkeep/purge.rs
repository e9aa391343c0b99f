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
    // Choose where to search for expired records. If each batch resumes where the previous batch ended, the search is
    // short. We then search later, under the write lock, so that concurrent purges never pick the same records.
    // Otherwise the search can be long, so we run it now, on the read connection.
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
            // Delete in primary key order, so that rows on the same database page are deleted together. In another
            // order, SQLite could evict a page from its cache and then have to load it again.
            keys.sort_unstable_by(|a, b| id_of(a).cmp(id_of(b)));
            let removed = delete_old(tx, &sql.names, &purge, &keys)?;
            let step = purge.step.get();
            let mut purged = Purged::new(removed.into(), cursors.len() == step as usize || removed == step);
            purged.cursor = cursors.last().copied().unwrap_or(purge.cursor);
            Ok(purged)
        })
        .await
}

/// Returns whether the purge's next batch will resume where this batch ends.
///
/// If not, every batch starts from the beginning. The search must then skip the records that cannot be deleted, such as
/// those of dead letters. Otherwise they could fill every batch, and the purge would never make progress.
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

/// Deletes the records in `keys` that are still expired and whose message is not in the pending table. Returns the
/// number of deleted records.
///
/// If that deletes fewer records than the batch size, also deletes old discarded messages and long-expired leases,
/// along with their records.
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
    // Delete old rows from the pending table, and then their deduplication records. We cannot leave those records to a
    // later batch, because the purge's scan may already have passed them.
    let ended = query(tx, &delete_ended_sql(names, purge), params, key_of)?;
    Ok(removed + delete(&ended)?)
}

/// Returns the query that finds expired records. Its parameters are:
///
/// - `?1`: the consumer group
/// - `?2`: the minimum age, in milliseconds
/// - `?3`: the maximum number of rows
/// - `?4`, `?5`: the time and id of the record at which the previous batch ended
/// - `?6`: whether to also return records that cannot be deleted, because their message is still pending
fn find_old_sql(names: &Names, purge: &Purge) -> String {
    let table = &names.table;
    let is_not_pending = is_not_pending(names);
    // Use separate queries for all groups and for one group. A shared query would need a condition such as
    // `?1 IS NULL OR consumer_group = ?1`, for which SQLite does not use the index.
    if purge.group.is_none() {
        // This query returns no cursor, because `PurgeCursor` cannot store which group to resume in.
        return format!(
            "SELECT event_id, consumer_group, NULL AS processed_at FROM {table} record
             WHERE coalesce(?1, ?4, ?5) IS NULL AND processed_at < {NOW} - ?2 AND (?6 OR {is_not_pending})
             LIMIT ?3"
        );
    }
    // Resume after the record with time `?4` and id `?5`. The first `SELECT` finds the remaining records of that
    // millisecond, and the second finds later records. Written this way, each starts with an index seek, however many
    // records share a timestamp. (SQLite appends the primary key's `event_id` to the index on group and time.)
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

/// Returns a statement that deletes up to `?3` rows of group `?1` from the pending table, in this order:
///
/// 1. Messages that an operator discarded more than `?2` milliseconds ago.
/// 2. Leases that expired more than `?2` milliseconds ago. Such a row remains if a consumer did not finish a message,
///    and the broker never redelivered the message.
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
