//! Stores consumer checkpoints in their own table. In all statements here, `?1` is the consumer group.

use std::time::{SystemTime, UNIX_EPOCH};

use inbox_core::{CheckpointRows, ConsumerGroup, Key, from_ticks, to_ticks};
use rusqlite::{Connection, Result};

use crate::connection::{execute, query, query_value};
use crate::schema::{MILLISECOND, NOW, Names, is_not_pending};

/// An owned copy of [`CheckpointSwap`](inbox_core::CheckpointSwap), which can be sent to a blocking thread.
pub(crate) struct Swap {
    pub(crate) group: ConsumerGroup,
    pub(crate) name: String,
    pub(crate) timeline: String,
    pub(crate) expected: Option<String>,
    pub(crate) new: Option<String>,
}

pub(crate) fn create_sql(Names { checkpoints, .. }: &Names) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {checkpoints} ( -- how far each group has got in the broker's log
    consumer_group TEXT NOT NULL,
    name           TEXT NOT NULL,
    value          TEXT NOT NULL,
    PRIMARY KEY (consumer_group, name)
) STRICT;
"
    )
}

fn write_sql(Names { checkpoints, .. }: &Names) -> String {
    format!(
        "INSERT INTO {checkpoints} (consumer_group, name, value) VALUES (?1, ?2, ?3)
         ON CONFLICT (consumer_group, name) DO UPDATE SET value = ?3"
    )
}

/// Returns whether the checkpoints table exists and has the expected columns and primary key.
pub(crate) fn has_table(connection: &Connection, names: &Names) -> bool {
    connection.prepare(&write_sql(names)).is_ok()
}

pub(crate) fn read(connection: &Connection, names: &Names, group: &str, prefix: &str) -> Result<CheckpointRows> {
    let table = &names.checkpoints;
    // `~` sorts after every character used in checkpoint names, so this range is a prefix match.
    let sql = format!("SELECT name, value FROM {table} WHERE consumer_group = ?1 AND name >= ?2 AND name < ?2 || '~'");
    let rows: Vec<(String, String)> = query(connection, &sql, (group, prefix), |row| row.try_into())?;
    let now = query_value(connection, &format!("SELECT {NOW}"), [])?;
    let now = from_ticks(now, MILLISECOND).unwrap_or(UNIX_EPOCH);
    Ok(CheckpointRows::new(rows, now, timeline(connection)?))
}

/// Performs a compare-and-swap on a checkpoint row. `tx` holds the write lock, so the row cannot change between the
/// comparison and the write.
pub(crate) fn swap(tx: &Connection, names: &Names, swap: &Swap) -> Result<bool> {
    let group = swap.group.as_str();
    let from_row = format!("FROM {} WHERE consumer_group = ?1 AND name = ?2", names.checkpoints);
    let find = format!("SELECT value {from_row}");
    let current: Option<String> = query(tx, &find, (group, &swap.name), |row| row.get("value"))?.pop();
    if current != swap.expected || timeline(tx)? != swap.timeline {
        return Ok(false);
    }
    match &swap.new {
        Some(text) => execute(tx, &write_sql(names), (group, &swap.name, text))?,
        None => execute(tx, &format!("DELETE {from_row}"), (group, &swap.name))?,
    };
    Ok(true)
}

/// Sets a record's `processed_at` to `to`, if it still equals `from`.
pub(crate) fn redate(tx: &Connection, names: &Names, key: &Key, from: SystemTime, to: SystemTime) -> Result<bool> {
    let table = &names.table;
    let sql = format!(
        "UPDATE {table} SET processed_at = ?4 WHERE consumer_group = ?1 AND event_id = ?2 AND processed_at = ?3"
    );
    let [from, to] = [from, to].map(|time| to_ticks(time, MILLISECOND));
    execute(tx, &sql, (key.group().as_str(), key.id().as_bytes(), from, to))
}

pub(crate) fn has_processed_messages(connection: &Connection, names: &Names, group: &ConsumerGroup) -> Result<bool> {
    let table = &names.table;
    let is_not_pending = is_not_pending(names);
    let sql = format!("SELECT EXISTS (SELECT 1 FROM {table} record WHERE consumer_group = ?1 AND {is_not_pending})");
    query_value(connection, &sql, [group.as_str()])
}

/// Returns a value that changes whenever the database may have lost commits.
///
/// An open database only loses commits when a backup or an SQL dump is restored into it. Either kind of restore changes
/// `PRAGMA schema_version`, SQLite's counter of schema changes.
fn timeline(connection: &Connection) -> Result<String> {
    query_value(connection, "PRAGMA schema_version", []).map(|changes: i64| changes.to_string())
}
