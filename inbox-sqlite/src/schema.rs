//! Table names, schema version detection, and the unit of stored timestamps.

use std::time::Duration;

use inbox_core::SchemaVersion;
use rusqlite::Connection;

pub(crate) const DEFAULT_NAME: &str = "inbox_events";

/// The unit of timestamps in the database.
pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);

/// The current time in milliseconds since 1970 (UTC). The simpler `unixepoch('subsec')` needs SQLite 3.42.
pub(crate) const NOW: &str = "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)";

/// The names of an inbox's tables. All but `plain` are quoted.
pub(crate) struct Names {
    /// The unquoted name of the records table, as the user configured it.
    pub(crate) plain: String,
    pub(crate) table: String,
    pub(crate) pending: String,
    /// The index of waiting and running messages by their ordering key.
    pub(crate) by_key: String,
    pub(crate) heads: String,
    pub(crate) checkpoints: String,
    pub(crate) versions: String,
    /// Only schema version 1 has this table.
    pub(crate) dead_letters: String,
}

impl Names {
    pub(crate) fn new(table: &str) -> Self {
        let pending = sibling(table, "pending");
        Self {
            plain: table.to_owned(),
            table: quote(table),
            pending: quote(&pending),
            by_key: quote(&format!("{pending}_order")),
            heads: quote(&format!("{pending}_heads")),
            checkpoints: quote(&sibling(table, "checkpoints")),
            versions: quote(&format!("{table}_schema")),
            dead_letters: quote(&format!("{table}_dead_letters")),
        }
    }

    /// Returns the quoted name of an index or trigger for pending messages.
    pub(crate) fn of_pending(&self, suffix: &str) -> String {
        quote(&format!("{}_{suffix}", sibling(&self.plain, "pending")))
    }

    /// Returns the schema version. Versions 1 and 2 did not store a version number, so we infer them from which tables
    /// exist. Release 0.2.0 left the number at 3 when it migrated a database, so we also look at the columns.
    pub(crate) fn version(&self, connection: &Connection) -> rusqlite::Result<Option<SchemaVersion>> {
        let stored: Option<u32> = if exists(connection, &self.versions)? {
            let newest = format!("SELECT max(version) FROM {}", self.versions);
            connection.query_row(&newest, [], |row| row.get(0))?
        } else {
            None
        };
        Ok(match stored.map(SchemaVersion::new) {
            Some(newer) if newer > SchemaVersion::CURRENT => Some(newer),
            // Check for version 1's dead letter table even if a version is stored. The data can have dead letters
            // that were written after an earlier migration.
            _ if exists(connection, &self.dead_letters)? => Some(SchemaVersion::V1),
            None if exists(connection, &self.table)? => Some(SchemaVersion::V2),
            Some(SchemaVersion::V3) if has_column(connection, &self.pending, "notes") => Some(SchemaVersion::CURRENT),
            stored => stored,
        })
    }
}

/// Returns whether the table with this quoted name exists.
fn exists(connection: &Connection, table: &str) -> rusqlite::Result<bool> {
    const EXISTS: &str = r#"SELECT 1 FROM sqlite_schema WHERE printf('"%w"', name) = ?1 COLLATE NOCASE"#;
    connection.prepare_cached(EXISTS)?.exists([table])
}

/// Returns whether the table with this quoted name exists and has the column.
pub(crate) fn has_column(connection: &Connection, table: &str, column: &str) -> bool {
    connection.prepare(&format!("SELECT {column} FROM {table}")).is_ok()
}

/// Derives a table name from the name of the records table: for example, `inbox_pending` from `inbox_events`.
fn sibling(table: &str, suffix: &str) -> String {
    format!("{}_{suffix}", table.strip_suffix("_events").unwrap_or(table))
}

pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns an SQL condition that is true if the row aliased as `record` has no pending message.
pub(crate) fn is_not_pending(Names { pending, .. }: &Names) -> String {
    format!(
        "NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = record.event_id AND consumer_group = record.consumer_group)"
    )
}
