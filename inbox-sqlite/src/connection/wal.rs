//! Enables the write-ahead log (WAL), and sets its size.

use std::time::{Duration, Instant};

use inbox_core::ErrorKind;
use rusqlite::{Connection, Result};

use super::query_value;
use crate::error;

/// The WAL size at which SQLite runs a checkpoint, which copies the changed pages into the database file.
///
/// A checkpoint copies each page once, however often the page has changed, so a larger WAL saves writes. Message ids
/// are random, so messages rarely change the same page. With SQLite's default of 4 MB, nearly every change would be
/// written twice: to the WAL and to the database file.
const CHECKPOINT_SIZE: u32 = 40 << 20;

/// The size to which SQLite truncates an oversized WAL after a checkpoint. This is above [`CHECKPOINT_SIZE`], so the
/// file normally keeps its space. Commits are faster if the file does not have to grow.
const JOURNAL_SIZE_LIMIT: u32 = 48 << 20;

/// The health check warns above this WAL size, which indicates that something is blocking WAL checkpoints.
pub(crate) const WARNING_SIZE: u64 = 64 << 20;

const DEFAULT_CHECKPOINT_PAGES: u32 = 1_000;
const DEFAULT_PAGE_SIZE: u32 = 4_096;

/// Enables WAL mode and returns the resulting journal mode. Retries while the database is locked, because SQLite does
/// not apply the busy timeout to this pragma.
pub(crate) fn enable(connection: &Connection, busy_timeout: Duration) -> Result<String> {
    let start = Instant::now();
    loop {
        match query_value(connection, "PRAGMA journal_mode = wal", []) {
            Err(error) if error::kind_of(&error) == ErrorKind::Busy && start.elapsed() < busy_timeout => {
                std::thread::sleep(Duration::from_millis(5));
            }
            mode => return mode,
        }
    }
}

/// Sets the WAL checkpoint threshold and size limit. Keeps a non-default `wal_autocheckpoint`, because backup tools may
/// rely on the application's setting.
pub(crate) fn set_sizes(connection: &Connection) -> Result<()> {
    let read = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u32>(0));
    if read("wal_autocheckpoint")? == DEFAULT_CHECKPOINT_PAGES {
        // With SQLCipher, this pragma returns text.
        let page_size = read("page_size").unwrap_or(DEFAULT_PAGE_SIZE);
        connection.pragma_update(None, "wal_autocheckpoint", CHECKPOINT_SIZE / page_size)?;
    }
    connection.pragma_update(None, "journal_size_limit", JOURNAL_SIZE_LIMIT)
}
