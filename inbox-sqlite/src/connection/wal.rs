//! The size of the write-ahead log.

use rusqlite::{Connection, Result};

/// At this size, SQLite copies the log into the database. Ids are random, so each message changes other pages. With the
/// default of 4 MB, few pages change twice between two checkpoints, and nearly every change is written a second time.
const CHECKPOINT_SIZE: u32 = 40 << 20;

/// After a checkpoint, SQLite truncates the log to this size. Commits are faster if the file does not have to grow.
const JOURNAL_SIZE_LIMIT: u32 = 48 << 20;

/// A larger log means that something prevents checkpoints.
pub(crate) const WARNING_SIZE: u64 = 64 << 20;

const DEFAULT_CHECKPOINT_PAGES: u32 = 1_000;
const DEFAULT_PAGE_SIZE: u32 = 4_096;

/// Sets the sizes. Keeps the application's own checkpoint setting, which backup tools may rely on.
pub(crate) fn set_sizes(connection: &Connection) -> Result<()> {
    let read = |name| connection.pragma_query_value(None, name, |row| row.get::<_, u32>(0));
    if read("wal_autocheckpoint")? == DEFAULT_CHECKPOINT_PAGES {
        // With SQLCipher, this pragma returns text.
        let page_size = read("page_size").unwrap_or(DEFAULT_PAGE_SIZE);
        connection.pragma_update(None, "wal_autocheckpoint", CHECKPOINT_SIZE / page_size)?;
    }
    connection.pragma_update(None, "journal_size_limit", JOURNAL_SIZE_LIMIT)
}
