//! [`Database`], a new file for a test.

use std::path::PathBuf;

use inbox_core::Inbox;
use inbox_sqlite::rusqlite::Connection;
use inbox_sqlite::{Builder, SqliteInbox};

/// A database file with a table for effects.
pub(crate) struct Database {
    pub(crate) folder: tempfile::TempDir,
}

impl Database {
    pub(crate) fn new() -> Self {
        Self::in_folder(tempfile::tempdir().unwrap())
    }

    pub(crate) fn in_folder(folder: tempfile::TempDir) -> Self {
        let database = Self { folder };
        let create = "PRAGMA journal_mode = wal; CREATE TABLE effects (name TEXT NOT NULL)";
        database.connect().execute_batch(create).unwrap();
        database
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("test.db")
    }

    /// Opens a connection that does not belong to the store.
    pub(crate) fn connect(&self) -> Connection {
        Connection::open(self.path()).unwrap()
    }

    pub(crate) async fn inbox(&self) -> Inbox<SqliteInbox> {
        self.inbox_with(SqliteInbox::builder()).await
    }

    pub(crate) async fn inbox_with(&self, builder: Builder) -> Inbox<SqliteInbox> {
        let inbox = Inbox::new(builder.open(self.path()).await.unwrap(), "group").unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    /// Returns the number of committed effects with this name.
    pub(crate) fn effects(&self, name: &str) -> u32 {
        let count = "SELECT count(*) FROM effects WHERE name = ?1";
        self.connect().query_row(count, [name], |row| row.get(0)).unwrap()
    }
}
