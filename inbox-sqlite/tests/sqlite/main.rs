//! Tests of the SQLite store. The conformance suite tests the behaviour that all stores share.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod checkpoints;
mod conformance;
mod database;
mod enqueue;
mod faults;
mod fixture;
mod growth;
mod heads;
mod journal_warnings;
mod last_rowid;
mod locks;
mod pending;
mod permissions;
mod power;
mod purge;
mod released;
mod schema;
mod timeouts;
mod unsafe_settings;
mod upgrade;

use database::Database;
use inbox_core::{BoxError, Inbox, MessageId, Outcome, Result};
use inbox_sqlite::SqliteInbox;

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
