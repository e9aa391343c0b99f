//! Checks that commits on the application's own connection survive a crash and a power failure.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result, Risk};
use rusqlite::Connection;

use super::{query_value, wal};

/// Values of `PRAGMA synchronous`.
const FULL: u8 = 2;
const EXTRA: u8 = 3;

/// Returns the journal mode and `synchronous`. Returns `None` for an in-memory or temporary database, and if the
/// application's authorizer callback forbids pragmas.
fn settings(connection: &Connection) -> Option<(String, u8)> {
    if connection.path() == Some("") {
        return None;
    }
    let mode = query_value(connection, "PRAGMA journal_mode", []).ok()?;
    Some((mode, query_value(connection, "PRAGMA synchronous", []).ok()?))
}

/// Enables WAL mode if the connection has SQLite's default settings, which are not durable. Unlike `synchronous`, WAL
/// mode is stored in the file, so it also protects the application's other connections.
pub(crate) fn replace_defaults(connection: &Connection) -> rusqlite::Result<()> {
    if settings(connection).is_some_and(|(mode, synchronous)| mode == "delete" && synchronous == FULL) {
        let millis: u32 = query_value(connection, "PRAGMA busy_timeout", [])?;
        wal::enable(connection, Duration::from_millis(millis.into()))?;
    }
    Ok(())
}

/// Fails if the connection's settings carry a risk that is not `accepted`.
pub(crate) fn require(connection: &Connection, accepted: &[Risk]) -> Result<()> {
    let Some((mode, synchronous)) = settings(connection) else {
        return Ok(());
    };
    let (risk, event) = match mode.as_str() {
        "off" | "memory" => (Risk::LossOnCrash, "a crash"),
        // This mode commits by deleting the journal, and only `EXTRA` syncs that deletion.
        "delete" if synchronous < EXTRA => (Risk::LossOnPowerFailure, "a power failure"),
        _ if synchronous < FULL => (Risk::LossOnPowerFailure, "a power failure"),
        _ => return Ok(()),
    };
    if accepted.contains(&risk) {
        return Ok(());
    }
    let message = format!(
        "the connection has journal_mode = {mode} and synchronous = {synchronous}: {event} can lose the effects of \
         acknowledged messages (to start anyway, call `.accept_risk(Risk::{risk:?})` on the `SqliteTable`); run \
         `PRAGMA journal_mode = wal; PRAGMA synchronous = FULL` on each connection, or, if the file cannot use WAL \
         mode, `PRAGMA journal_mode = delete; PRAGMA synchronous = EXTRA`"
    );
    Err(Error::new(ErrorKind::UnsafeServer, message))
}
