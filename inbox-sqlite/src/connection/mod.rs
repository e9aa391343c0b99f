//! Helpers for running statements on a connection and for monitoring its files.

pub(crate) mod attached;
pub(crate) mod durability;
pub(crate) mod files;
pub(crate) mod recovery;
pub(crate) mod wal;

use rusqlite::types::FromSql;
use rusqlite::{Connection, Params, Result, Row, StatementStatus};

use crate::error;

/// Runs a statement to completion, and maps each row with `read`.
pub(crate) fn query<T>(
    connection: &Connection,
    sql: &str,
    params: impl Params,
    read: impl FnMut(&Row<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    connection.prepare_cached(sql)?.query_map(params, read)?.collect()
}

/// Runs a statement that returns a single value. Bypasses the statement cache, so that it does not evict the handlers'
/// statements.
pub(crate) fn query_value<T: FromSql>(connection: &Connection, sql: &str, params: impl Params) -> Result<T> {
    connection.query_row(sql, params, |row| row.get(0))
}

/// Runs a statement that changes at most one row. Returns whether it changed one.
pub(crate) fn execute(tx: &Connection, sql: &str, params: impl Params) -> Result<bool> {
    Ok(tx.prepare_cached(sql)?.execute(params)? == 1)
}

/// Calls `action` unless it has already succeeded on `connection`. `what` completes the error message "could not ...".
///
/// The application may own the connection, so its statement cache is the only place where we can keep state. `marker`
/// is a dummy statement that identifies the action. We run it after the action, and later check SQLite's run count for
/// it. If the cache evicts the statement, the action just runs again.
pub(crate) fn once(
    connection: &Connection,
    marker: &str,
    what: &str,
    action: impl FnOnce() -> inbox_core::Result<()>,
) -> inbox_core::Result<()> {
    let mut marker = connection.prepare_cached(marker).map_err(error::could_not(what))?;
    if marker.get_status(StatementStatus::Run) == 0 {
        action()?;
        marker.exists([]).map_err(error::could_not(what))?;
    }
    Ok(())
}
