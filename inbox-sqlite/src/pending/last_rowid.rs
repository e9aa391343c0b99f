//! Restores a connection's `last_insert_rowid()` after we have inserted a pending message. The application may still
//! need the id of its own row.
//!
//! rusqlite has no safe wrapper for `sqlite3_set_last_insert_rowid`, so we set the value by inserting a row with that
//! rowid. The row goes in the heads table, which is small, has no triggers, and holds only derived data. A savepoint or
//! a temporary table would be tidier, but can fail or abort a statement whose rows the application is iterating over.

use rusqlite::Connection;

use crate::connection::execute;
use crate::schema::Names;

pub(crate) struct LastRowid {
    rewrite: String,
    insert: String,
    delete: String,
}

impl LastRowid {
    pub(crate) fn new(Names { heads, .. }: &Names) -> Self {
        Self {
            rewrite: format!("REPLACE INTO {heads} SELECT * FROM {heads} WHERE position = ?1"),
            insert: format!("INSERT INTO {heads} (position, consumer_group, state) VALUES (?1, '', '')"),
            delete: format!("DELETE FROM {heads} WHERE position = ?1"),
        }
    }

    /// Makes `last_insert_rowid()` return `rowid`, and leaves every table's content unchanged.
    pub(crate) fn restore(&self, tx: &Connection, rowid: i64) -> rusqlite::Result<()> {
        if tx.last_insert_rowid() != rowid && !execute(tx, &self.rewrite, [rowid])? {
            execute(tx, &self.insert, [rowid])?;
            execute(tx, &self.delete, [rowid])?;
        }
        Ok(())
    }
}
