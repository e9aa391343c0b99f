//! Handlers and other programs that interfere with the database.

use std::cell::Cell;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fmt, fs};

use inbox_core::{
    BoxError, EarlyEnd, ErrorKind, Message, Outcome, PendingMessage, PendingState, RetryPolicy, Transactions,
};
use inbox_sqlite::SqliteInbox;
use inbox_sqlite::rusqlite::Connection;

use crate::{Database, id, process};

#[tokio::test]
async fn deleted_or_replaced_file_fails_the_commit() {
    for (files, replace) in [
        (&["test.db", "test.db-wal", "test.db-shm"][..], false),
        (&["test.db", "test.db-wal", "test.db-shm"], true),
        (&["test.db"], false),
        (&["test.db-wal"], false),
    ] {
        let database = Database::new();
        let inbox = database.inbox().await;
        assert!(process(&inbox, "old").await.unwrap().may_acknowledge());
        let interfere = async |tx: &mut inbox_sqlite::SqliteTx| {
            tx.execute("INSERT INTO effects VALUES ('a')", [])?;
            for file in files {
                fs::remove_file(database.folder.path().join(file))?;
            }
            if replace {
                database.connect().execute_batch("CREATE TABLE effects (name TEXT)")?;
            }
            Ok::<_, BoxError>(())
        };
        let error = inbox.process(id("a"), interfere).await.unwrap_err();
        // With this kind of error, a consumer stops, because waiting does not help.
        assert_eq!(error.kind(), ErrorKind::Schema, "{files:?}: {error}");
        assert!(error.to_string().contains("deleted or replaced"), "{error}");
        for message in ["old", "new"] {
            assert_eq!(process(&inbox, message).await.unwrap_err().kind(), ErrorKind::Schema);
        }
        let health = inbox.check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains(files[0]),
            "{health}"
        );
    }
}

#[tokio::test]
async fn violated_deferred_foreign_key_is_a_handler_error() {
    let database = Database::new();
    let tables = "CREATE TABLE orders (id INTEGER PRIMARY KEY);
                  CREATE TABLE lines (order_id INTEGER REFERENCES orders DEFERRABLE INITIALLY DEFERRED)";
    database.connect().execute_batch(tables).unwrap();
    let foreign_keys = |connection: &Connection| connection.pragma_update(None, "foreign_keys", true);
    let inbox = database
        .inbox_with(SqliteInbox::builder().on_connect(foreign_keys))
        .await;
    let orphan = async |tx: &mut inbox_sqlite::SqliteTx| tx.execute("INSERT INTO lines VALUES (1)", []);
    let error = inbox.process(id("a"), orphan).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}

#[tokio::test]
async fn handler_that_ends_the_transaction_itself_is_reported() {
    for sql in ["COMMIT", "ROLLBACK", "COMMIT; BEGIN", "ROLLBACK; BEGIN"] {
        let database = Database::new();
        let inbox = database.inbox().await;
        let outcome = inbox.process(id("a"), async |tx| tx.execute_batch(sql)).await;
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::TransactionEnded, "{sql}");
        assert_eq!(process(&inbox, "b").await.unwrap(), Outcome::Processed(()), "{sql}");
    }
}

#[tokio::test]
async fn handler_that_commits_and_then_fails_is_reported() {
    for sql in ["COMMIT", "COMMIT; BEGIN", "ROLLBACK; INSERT INTO effects VALUES ('a')"] {
        let database = Database::new();
        let inbox = database.inbox().await;
        let failing = async |tx: &mut inbox_sqlite::SqliteTx| {
            let _ = tx.execute_batch(sql);
            Err::<(), BoxError>("out of stock".into())
        };
        let error = inbox.process(id("a"), failing).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TransactionEnded, "{sql}");
        assert!(format!("{error:#}").contains("out of stock"), "{error:#}");
        let mut dead = PendingMessage::new(inbox.group().clone(), Message::new(id("a"), ""), PendingState::Dead);
        dead.error = error.details();
        assert!(!dead.may_have_effects(), "{error:#}");
    }
}

#[tokio::test]
async fn handler_that_ends_the_transaction_stores_nothing() {
    const EFFECT: &str = "INSERT INTO effects VALUES ('a')";
    for sql in ["COMMIT", "END", "COMMIT; BEGIN", "COMMIT; BEGIN; ROLLBACK", "ROLLBACK"] {
        for commit in [true, false] {
            let database = Database::new();
            let inbox = database.inbox().await;
            let mut tx = inbox.store().begin().await.unwrap();
            assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
            for statement in format!("{EFFECT}; {sql}; {EFFECT}").split(';') {
                let _ = tx.execute_batch(statement);
            }
            let ended = if commit {
                inbox.store().commit(tx)
            } else {
                inbox.store().rollback(tx)
            };
            assert_eq!(
                ended.await.unwrap_err().early_end(),
                Some(EarlyEnd::RolledBack),
                "{sql}"
            );
            assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()), "{sql}");
            assert_eq!(database.effects("a"), 1, "{sql}");
        }
    }
}

/// After some errors, SQLite rolls back by itself. Nothing is stored, so this is an ordinary failure.
#[tokio::test]
async fn rollback_by_sqlite_itself_keeps_the_handlers_error() {
    let database = Database::new();
    let inbox = database.inbox().await;
    let failing = async |tx: &mut inbox_sqlite::SqliteTx| {
        tx.execute_batch("CREATE TABLE orders (id INTEGER UNIQUE ON CONFLICT ROLLBACK)")?;
        tx.execute("INSERT INTO orders VALUES (1), (1)", [])
    };
    let error = inbox.process(id("a"), failing).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Handler, "{error}");
}

/// SQLite does not commit two files together.
#[tokio::test]
async fn attaching_a_database_fails() {
    let database = Database::new();
    let attach = format!(
        "ATTACH '{}' AS other",
        database.path().with_file_name("other.db").display()
    );
    let inbox = database.inbox().await;
    let attached = inbox.process(id("a"), async |tx| tx.execute_batch(&attach)).await;
    assert_eq!(attached.unwrap_err().kind(), ErrorKind::Handler);
    let on_connect = SqliteInbox::builder().on_connect(move |connection| connection.execute_batch(&attach));
    assert!(on_connect.open(database.path()).await.is_err());
}

#[tokio::test]
async fn log_shrinks_after_a_long_read_transaction() {
    const MIB: u64 = 1 << 20;
    let database = Database::new();
    let inbox = database.inbox().await;
    let reader = database.connect();
    reader.execute_batch("BEGIN; SELECT * FROM effects").unwrap();
    let large = async |tx: &mut inbox_sqlite::SqliteTx| {
        tx.execute_batch("INSERT INTO effects VALUES (zeroblob(70 * 1024 * 1024))")
    };
    assert!(inbox.process(id("large"), large).await.unwrap().may_acknowledge());
    let health = inbox.check().await.unwrap();
    assert!(health.to_string().contains("write-ahead log"), "{health}");

    reader.execute_batch("COMMIT").unwrap();
    // The first commit copies the log into the database, and the second one starts a new log.
    for name in ["first", "second"] {
        assert!(process(&inbox, name).await.unwrap().may_acknowledge());
    }
    let size = fs::metadata(database.folder.path().join("test.db-wal")).unwrap().len();
    assert!(size <= 48 * MIB, "{size}");
    assert_eq!(inbox.check().await.unwrap().findings(), []);
}

#[tokio::test]
async fn checkpoints_follow_the_page_size_and_the_setting_of_the_application() {
    for (setting, expected) in [
        ("", 10_240),
        ("PRAGMA page_size = 65536", 640),
        ("PRAGMA wal_autocheckpoint = 0", 0),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let builder = SqliteInbox::builder().on_connect(move |connection| connection.execute_batch(setting));
        let store = builder.open(folder.path().join("test.db")).await.unwrap();
        let tx = store.begin().await.unwrap();
        let pages = tx.pragma_query_value(None, "wal_autocheckpoint", |row| row.get::<_, u32>(0));
        assert_eq!(pages.unwrap(), expected, "{setting}");
    }
}

/// What thiserror's `#[error(transparent)]` generates.
#[derive(Debug)]
struct Transparent(inbox_sqlite::rusqlite::Error);

impl fmt::Display for Transparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for Transparent {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

#[tokio::test]
async fn full_disk_is_retried_although_the_handler_hides_the_drivers_error() {
    let database = Database::new();
    let (inbox, has_run) = (database.inbox().await, Cell::new(false));
    let outcome = inbox.process(id("a"), async |tx| {
        let pages = if has_run.replace(true) { 1_000_000 } else { 1 };
        let write = format!("PRAGMA max_page_count = {pages}; INSERT INTO effects VALUES (zeroblob(100000))");
        tx.execute_batch(&write).map_err(Transparent)
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
}

/// The application's progress handler interrupts the commit, at another instruction each time.
#[tokio::test]
async fn interrupted_commit_is_no_rejection_if_it_is_stored() {
    let (database, countdown) = (Database::new(), Arc::new(AtomicU32::new(0)));
    let shared = Arc::clone(&countdown);
    let builder = SqliteInbox::builder().on_connect(move |connection| {
        let left = Arc::clone(&shared);
        let step = move || left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        connection.progress_handler(1, Some(move || step() == Ok(1)))
    });
    let inbox = database.inbox_with(builder).await.with_retry(RetryPolicy::never());
    let mut stored_errors = 0;
    for instruction in 1..8 {
        let name = instruction.to_string();
        let outcome = inbox.process(id(&name), async |tx| {
            tx.execute("INSERT INTO effects VALUES (?1)", [&name])?;
            countdown.store(instruction, Ordering::SeqCst);
            Ok::<_, BoxError>(())
        });
        let outcome = outcome.await;
        countdown.store(0, Ordering::SeqCst);
        if let (Err(error), 1) = (outcome, database.effects(&name)) {
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
            stored_errors += 1;
        }
    }
    assert!(stored_errors > 0);
}
