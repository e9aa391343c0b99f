//! Connects the conformance suite to the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_conformance::{Fixture, Law};
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, async_trait};
use inbox_sqlite::rusqlite::functions::FunctionFlags;
use inbox_sqlite::rusqlite::{self, Connection};
use inbox_sqlite::{Builder, SqliteInbox, SqliteTx};

use crate::Database;

pub(crate) struct SqliteFixture {
    database: Database,
    /// How many seconds the database's clock is ahead.
    ahead: Arc<AtomicU64>,
}

impl SqliteFixture {
    pub(crate) fn new() -> Self {
        Self {
            database: Database::new(),
            ahead: Arc::default(),
        }
    }

    async fn open(&self, builder: Builder) -> Result<SqliteInbox> {
        let ahead = Arc::clone(&self.ahead);
        let set_clock = move |connection: &Connection| replace_clock(connection, Arc::clone(&ahead));
        builder.on_connect(set_clock).open(self.database.path()).await
    }
}

/// Replaces the SQL function that returns the time, because SQLite has no clock that a test could change.
fn replace_clock(connection: &Connection, ahead: Arc<AtomicU64>) -> rusqlite::Result<()> {
    connection.create_scalar_function("julianday", 1, FunctionFlags::SQLITE_UTF8, move |_| {
        let now = SystemTime::now() + Duration::from_secs(ahead.load(Ordering::Relaxed));
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(since.as_secs_f64() / 86_400.0 + 2_440_587.5)
    })
}

#[async_trait]
impl Fixture for SqliteFixture {
    type Store = SqliteInbox;

    async fn connect(&self) -> Result<SqliteInbox> {
        self.open(SqliteInbox::builder()).await
    }

    async fn write_effect(&self, _store: &SqliteInbox, tx: &mut SqliteTx, name: &str) -> Result<()> {
        let written = tx.execute("INSERT INTO effects VALUES (?1)", [name]);
        written
            .map(drop)
            .map_err(|error| Error::new(ErrorKind::Store, "could not write the effect").with_source(error))
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        Ok(self.database.effects(name).into())
    }

    /// SQLite has no notifications, and a transaction waits for the write lock before it can enqueue.
    fn promises(&self, law: Law) -> bool {
        !matches!(law, Law::Listen | Law::EnqueueRunning)
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (law == Law::Network).then(|| "SQLite is embedded".into())
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["SERIALIZABLE".into()]
    }

    async fn fail_statement(&self, _store: &SqliteInbox, tx: &mut SqliteTx) -> Result<bool> {
        // `OR ROLLBACK` is the worst case, because the failure also undoes the claim and the earlier effects.
        Ok(tx.execute("INSERT OR ROLLBACK INTO effects VALUES (NULL)", []).is_err())
    }

    async fn make_older(&self) -> Result<Option<Key>> {
        self.database
            .connect()
            .execute_batch(include_str!("../fixtures/v1.sql"))
            .unwrap();
        Ok(Some(Key::new(
            ConsumerGroup::new("billing")?,
            MessageId::new("00c057e3-d1db-45c3-b503-c0f1c4ec5f4c")?,
        )))
    }

    async fn end_in_handler(&self, _store: &SqliteInbox, tx: &mut SqliteTx) -> Result<bool> {
        tx.execute_batch("COMMIT").unwrap_err();
        Ok(true)
    }

    async fn advance_clock(&self, _store: &SqliteInbox, by: Duration) -> Result<()> {
        self.ahead.fetch_add(by.as_secs(), Ordering::Relaxed);
        Ok(())
    }

    async fn connect_named(&self, name: &str) -> Option<Result<SqliteInbox>> {
        Some(self.open(SqliteInbox::builder().table(name)).await)
    }
}
