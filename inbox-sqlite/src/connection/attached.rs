//! [`AttachedFiles`], which warns if the application's own connection has more than one file.
//!
//! In WAL mode, each file commits by itself. But an attached file may only be read, so this is no error. Only a hook could tell,
//! and that would replace the application's own.

use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::Connection;

/// Returns the number, name and file of each database. `main` comes first.
///
/// A SELECT would begin to read, and a deferred transaction could then no longer wait for the write lock.
pub(crate) const LIST_DATABASES: &str = "PRAGMA database_list";

#[derive(Debug, Default)]
pub(crate) struct AttachedFiles {
    has_warned: AtomicBool,
}

impl AttachedFiles {
    pub(crate) fn check_connection(&self, connection: &Connection) {
        let check = || -> rusqlite::Result<()> {
            let mut list = connection.prepare_cached(LIST_DATABASES)?;
            let mut rows = list.query([])?;
            while let Some(row) = rows.next()? {
                self.check(&row.get::<_, String>("name")?, &row.get::<_, String>("file")?);
            }
            Ok(())
        };
        // The application's authorizer may forbid pragmas, which must not fail its claims.
        let _ = check();
    }

    /// Checks one row of [`LIST_DATABASES`].
    pub(crate) fn check(&self, name: &str, file: &str) {
        let is_attached_file = !matches!(name, "main" | "temp") && !file.is_empty();
        if is_attached_file && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                name,
                file,
                "another file is attached to this transaction's connection; SQLite does not commit files together in WAL \
                 mode, so a crash can lose or repeat effects unless they are in the inbox's file"
            );
        }
    }
}
