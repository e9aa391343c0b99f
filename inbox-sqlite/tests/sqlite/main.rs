//! Tests of the SQLite store. The conformance suite tests the behaviour that all stores share.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod checkpoints;
mod conformance;
mod enqueue;
mod faults;
mod heads;
mod locks;
mod pending;
mod permissions;
mod purge;
mod released;
mod schema;
mod timeouts;
mod upgrade;

use std::path::PathBuf;

use inbox_core::{BoxError, Inbox, MessageId, Outcome, Result};
use inbox_sqlite::rusqlite::Connection;
use inbox_sqlite::{Builder, SqliteInbox};

/// A database file with a table for effects.
struct Database {
    folder: tempfile::TempDir,
}

impl Database {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let database = Self { folder };
        let create = "PRAGMA journal_mode = wal; CREATE TABLE effects (name TEXT NOT NULL)";
        database.connect().execute_batch(create).unwrap();
        database
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("test.db")
    }

    /// Opens a connection that does not belong to the store.
    fn connect(&self) -> Connection {
        Connection::open(self.path()).unwrap()
    }

    async fn inbox(&self) -> Inbox<SqliteInbox> {
        self.inbox_with(SqliteInbox::builder()).await
    }

    async fn inbox_with(&self, builder: Builder) -> Inbox<SqliteInbox> {
        let inbox = Inbox::new(builder.open(self.path()).await.unwrap(), "group").unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    /// Returns the number of committed effects with this name.
    fn effects(&self, name: &str) -> u32 {
        let count = "SELECT count(*) FROM effects WHERE name = ?1";
        self.connect().query_row(count, [name], |row| row.get(0)).unwrap()
    }
}

fn id(text: &str) -> MessageId {
    MessageId::new(text).unwrap()
}

/// Processes a message. Its effect has the same name as the message.
async fn process(inbox: &Inbox<SqliteInbox>, name: &str) -> Result<Outcome<()>> {
    let handler = async |tx: &mut inbox_sqlite::SqliteTx| {
        tx.execute("INSERT INTO effects VALUES (?1)", [name])?;
        Ok::<_, BoxError>(())
    };
    inbox.process(id(name), handler).await
}

/// Processes a message, and returns whether it was a duplicate.
async fn is_duplicate(inbox: &Inbox<SqliteInbox>, name: &str) -> bool {
    matches!(process(inbox, name).await.unwrap(), Outcome::Duplicate(_))
}
