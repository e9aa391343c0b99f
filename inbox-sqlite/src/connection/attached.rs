//! [`AttachedFiles`], which warns once if the application's connection has an attached database file.
//!
//! In WAL mode, each file commits separately, so effects in an attached file are not atomic with the record. We only
//! warn, because the application may just read from that file. Detecting writes would take a hook, which would replace
//! any hook that the application has installed.

use std::sync::atomic::{AtomicBool, Ordering};

use rusqlite::Connection;

/// Lists the index, name and file of each database on the connection, starting with `main`.
///
/// We use the pragma because a `SELECT` would count as a read in the application's transaction. Once a `BEGIN DEFERRED`
/// transaction has read, its first write fails instead of waiting if another connection holds the write lock.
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
        // Ignore errors. The application's authorizer callback may forbid pragmas, and that must not make claims fail.
        let _ = check();
    }

    /// Checks one row of [`LIST_DATABASES`].
    pub(crate) fn check(&self, name: &str, file: &str) {
        let is_attached_file = !matches!(name, "main" | "temp") && !file.is_empty();
        if is_attached_file && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                code = "sqlite_attached_file",
                name,
                file,
                help = "Ask the developers whether handlers write to `file`. Reading is safe. If they write, move \
                        those tables into the inbox's file, because SQLite commits each file separately in WAL mode. \
                        Logged once.",
                "another SQLite file is attached to this connection; a crash can lose or repeat effects written to \
                 that file"
            );
        }
    }
}
