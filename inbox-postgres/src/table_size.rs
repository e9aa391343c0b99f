//! [`TableSize`]: makes the server plan again when a table has grown.
//!
//! The server keeps the plan of a prepared statement, and one for an empty table reads all rows. So statements return the size
//! of their table, and their text changes with it, which makes them new statements.

use std::sync::atomic::{AtomicU32, Ordering};

/// A number that changes whenever the table grows or shrinks by a factor of 8.
#[derive(Default)]
pub(crate) struct TableSize(AtomicU32);

impl TableSize {
    pub(crate) fn set(&self, bytes: i64) {
        const SMALL: i64 = 32 * 1024;
        self.0.store((bytes / SMALL).max(1).ilog(8), Ordering::Relaxed);
    }

    /// Returns the text of a statement for the current size.
    pub(crate) fn mark(&self, sql: &str) -> String {
        format!("{sql} /* size {} */", self.0.load(Ordering::Relaxed))
    }
}
