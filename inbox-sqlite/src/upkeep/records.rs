//! Counts and forgets records, and lists their groups.

use std::time::Duration;

use inbox_core::{ConsumerGroup, Key, RecordAges, RecordCounts, from_ticks};
use rusqlite::{Connection, Result};

use crate::connection::{query, query_value};
use crate::schema::{MILLISECOND, NOW, Names, is_not_pending};

/// The maximum number of records to count. Counting more can take longer than a second.
const MAX_COUNTED: i64 = 500_000;

pub(super) fn forget(tx: &Connection, Names { table, pending, .. }: &Names, key: &Key) -> Result<bool> {
    let forget_discarded =
        format!("DELETE FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2 AND state = 'discarded'");
    // Do not delete the deduplication record while the message is still in the pending table. Without the record, a
    // redelivery would be processed in addition to the pending copy.
    let forget = format!(
        "DELETE FROM {table} WHERE event_id = ?1 AND consumer_group = ?2
             AND NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2)"
    );
    let params = (*key.id().as_bytes(), key.group().as_str());
    tx.execute(&forget_discarded, params)?;
    Ok(tx.execute(&forget, params)? == 1)
}

pub(super) fn ages(connection: &Connection, names: &Names, group: &ConsumerGroup) -> Result<RecordAges> {
    let table = &names.table;
    let is_not_pending = is_not_pending(names);
    let ages = format!(
        "SELECT {NOW} - (SELECT processed_at FROM {table} record WHERE consumer_group = ?1 AND {is_not_pending}
                         ORDER BY processed_at LIMIT 1),
                {NOW} - (SELECT max(processed_at) FROM {table} WHERE consumer_group = ?1)"
    );
    let (oldest, newest) = connection.query_row(&ages, [group.as_str()], |row| row.try_into())?;
    Ok(RecordAges::new(age(oldest), age(newest)))
}

/// Returns the age of the group's newest record, with a single index lookup.
///
/// Consumer startup waits for this query, so we avoid [`ages`]. That function also searches for the oldest record of a
/// finished message, and may have to skip the records of all pending messages to find it.
pub(super) fn newest_age(connection: &Connection, table: &str, group: &ConsumerGroup) -> Result<Duration> {
    let newest = format!("SELECT {NOW} - (SELECT max(processed_at) FROM {table} WHERE consumer_group = ?1)");
    query_value(connection, &newest, [group.as_str()]).map(age)
}

fn age(millis: Option<i64>) -> Duration {
    Duration::from_millis(millis.unwrap_or(0).max(0).unsigned_abs())
}

pub(super) fn groups(connection: &Connection, Names { table, pending, .. }: &Names) -> Result<Vec<ConsumerGroup>> {
    // Find the distinct group names without reading every row (a loose index scan). Each recursion seeks to the next
    // larger name in the indexes of the records table and the pending table.
    let groups = format!(
        "WITH RECURSIVE groups(name) AS (
             SELECT ''
             UNION ALL
             SELECT (SELECT min(next) FROM (
                 SELECT min(consumer_group) AS next FROM {table} WHERE consumer_group > groups.name
                 UNION ALL
                 SELECT min(consumer_group) FROM {pending} WHERE consumer_group > groups.name))
             FROM groups WHERE name IS NOT NULL)
         SELECT name FROM groups WHERE name <> ''"
    );
    let names: Vec<String> = query(connection, &groups, [], |row| row.get("name"))?;
    // Skip invalid group names, which other applications may have written.
    let valid = names.into_iter().filter_map(|name| ConsumerGroup::new(name).ok());
    Ok(valid.filter(|group| !group.is_internal()).collect())
}

pub(super) fn count(connection: &Connection, table: &str, group: &str) -> Result<RecordCounts> {
    let count = format!(
        "SELECT (SELECT count(*) FROM (SELECT 1 FROM {table} WHERE consumer_group = ?1 LIMIT ?2)),
                (SELECT min(processed_at) FROM {table} WHERE consumer_group = ?1)"
    );
    let count_by_minute = format!(
        "WITH RECURSIVE minute(ago) AS (SELECT 0 UNION ALL SELECT ago + 1 FROM minute WHERE ago < 59)
         SELECT (SELECT count(*) FROM {table} WHERE consumer_group = ?1
                 AND processed_at > {NOW} - (ago + 1) * 60000 AND processed_at <= {NOW} - ago * 60000)
         FROM minute"
    );

    let (total, oldest): (i64, Option<i64>) =
        connection.query_row(&count, (group, MAX_COUNTED), |row| row.try_into())?;
    let by_minute: Vec<i64> = query(connection, &count_by_minute, [group], |row| row.get(0))?;
    let mut counts = RecordCounts::default();
    counts.total = total.unsigned_abs();
    counts.oldest = oldest.and_then(|oldest| from_ticks(oldest, MILLISECOND));
    for (minute, count) in counts.per_minute.iter_mut().zip(by_minute) {
        *minute = count.unsigned_abs();
    }
    if total == MAX_COUNTED {
        counts.total = total.max(estimate(connection, table, group, oldest)?).unsigned_abs();
        counts.is_estimate = true;
    }
    Ok(counts)
}

fn estimate(connection: &Connection, table: &str, group: &str, oldest: Option<i64>) -> Result<i64> {
    // Divide the time since the oldest record (`?2`) into 1,000 intervals. Count the records in a slice that covers
    // 1/50 of each interval, and multiply the total by 50.
    let estimate = format!(
        "WITH RECURSIVE slice(start, length) AS (
             SELECT ?2 + 25 * length, length FROM (SELECT ({NOW} - ?2) / 50000 + 1 AS length)
             UNION ALL
             SELECT start + 50 * length, length FROM slice WHERE start < {NOW})
         SELECT 50 * count(*) FROM slice CROSS JOIN {table}
         WHERE consumer_group = ?1 AND processed_at >= start AND processed_at < start + length"
    );
    query_value(connection, &estimate, (group, oldest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqliteTable;

    #[test]
    fn estimate_is_near_the_number_of_records() {
        let mut connection = Connection::open_in_memory().unwrap();
        let table = SqliteTable::default();
        table.setup(&mut connection).unwrap();
        let fill = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000)
             INSERT INTO inbox_events (event_id, consumer_group, processed_at)
             SELECT randomblob(16), 'billing', {NOW} - abs(random() % 600000000) FROM n"
        );
        connection.execute_batch(&fill).unwrap();
        let oldest = count(&connection, "inbox_events", "billing").unwrap().oldest.unwrap();
        let oldest = inbox_core::to_ticks(oldest, MILLISECOND);
        let estimate = estimate(&connection, "inbox_events", "billing", Some(oldest)).unwrap();
        assert!((15_000..25_000).contains(&estimate), "{estimate}");
    }
}
