//! Settings, files and tables that are not suitable for the store.

use std::path::Path;

use inbox_core::{Answer, BoxError, ErrorKind, Inbox, Transactions, Upkeep};
use inbox_sqlite::{SqliteInbox, SqliteTable};

use crate::{Database, id, is_duplicate, process};

#[tokio::test]
async fn on_connect_cannot_turn_off_synchronous_commits() {
    let database = Database::new();
    let weak = |connection: &inbox_sqlite::rusqlite::Connection| connection.execute_batch("PRAGMA synchronous = OFF");
    let inbox = database.inbox_with(SqliteInbox::builder().on_connect(weak)).await;
    let tx = inbox.store().begin().await.unwrap();
    let synchronous: i64 = tx.query_row("PRAGMA synchronous", [], |row| row.get(0)).unwrap();
    assert_eq!(synchronous, 2, "FULL");
    let fullfsync: bool = tx.query_row("PRAGMA fullfsync", [], |row| row.get(0)).unwrap();
    assert!(fullfsync, "macOS needs this to flush the disk's cache");
}

#[tokio::test]
async fn check_warns_about_a_database_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    for (path, warning) in [
        (Path::new(":memory:"), "in memory"),
        (&folder.path().join("new.db"), "healthy"),
    ] {
        let store = SqliteInbox::open(path).await.unwrap();
        store.setup().await.unwrap();
        let health = store.check().await.unwrap();
        assert!(health.is_healthy());
        assert!(health.to_string().contains(warning), "{health}");
    }
}

#[tokio::test]
async fn table_with_the_wrong_structure_is_reported() {
    for columns in [
        "event_id BLOB NOT NULL, consumer_group TEXT NOT NULL, processed_at INTEGER, fingerprint BLOB",
        "event_id BLOB NOT NULL PRIMARY KEY, consumer_group TEXT NOT NULL, processed_at INTEGER, fingerprint BLOB",
        "event_id BLOB NOT NULL, consumer_group TEXT NOT NULL, PRIMARY KEY (event_id, consumer_group)",
    ] {
        let database = Database::new();
        let create = format!("CREATE TABLE inbox_events ({columns})");
        database.connect().execute_batch(&create).unwrap();
        let store = SqliteInbox::open(database.path()).await.unwrap();
        assert_eq!(store.setup().await.unwrap_err().kind(), ErrorKind::Schema, "{columns}");
        assert!(!store.check().await.unwrap().is_healthy(), "{columns}");
    }
}

/// `INSERT OR IGNORE` would also ignore these constraints.
#[tokio::test]
async fn record_that_violates_another_constraint_is_not_a_duplicate() {
    for constraint in ["extra TEXT NOT NULL", "CHECK (consumer_group <> 'group')"] {
        let database = Database::new();
        let create = format!(
            "CREATE TABLE inbox_events (event_id BLOB NOT NULL, consumer_group TEXT NOT NULL, processed_at INTEGER,
                 fingerprint BLOB, {constraint}, PRIMARY KEY (event_id, consumer_group))"
        );
        database.connect().execute_batch(&create).unwrap();
        let error = process(&database.inbox().await, "a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Schema, "{constraint}: {error}");
        assert_eq!(database.effects("a"), 0);
    }
}

#[tokio::test]
async fn check_reports_tables_that_refuse_rows() {
    for table in ["inbox_events", "inbox_pending"] {
        let database = Database::new();
        let inbox = database.inbox().await;
        let create = format!("CREATE TRIGGER refuse BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'frozen'); END");
        database.connect().execute_batch(&create).unwrap();
        let health = inbox.store().check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("frozen"),
            "{health}"
        );
    }
}

#[tokio::test]
async fn files_that_cannot_be_used_are_reported() {
    let database = Database::new();
    drop(database.inbox().await);
    let read_only = format!("file:{}?mode=ro", database.path().display());
    let inbox = Inbox::new(SqliteInbox::open(read_only).await.unwrap(), "group").unwrap();
    assert_eq!(process(&inbox, "a").await.unwrap_err().kind(), ErrorKind::Denied);
    assert!(!inbox.store().check().await.unwrap().is_healthy());

    let missing = database.path().join("missing folder");
    let error = SqliteInbox::open(&missing).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("missing folder"), "{error}");

    let text = database.path().with_file_name("text");
    std::fs::write(&text, "not a database ".repeat(100)).unwrap();
    assert_eq!(SqliteInbox::open(&text).await.unwrap_err().kind(), ErrorKind::Store);
}

#[test]
fn claim_outside_a_transaction_is_rejected() {
    let database = Database::new();
    let mut connection = database.connect();
    let table = SqliteTable::default();
    table.setup(&mut connection).unwrap();
    let tx = connection.transaction().unwrap();
    tx.execute_batch("COMMIT").unwrap();
    let error = table
        .try_claim_in(&tx, &"group".try_into().unwrap(), id("a"))
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TransactionEnded);
}

#[tokio::test]
async fn table_without_a_column_for_answers_needs_one_statement() {
    let database = Database::new();
    let create = "CREATE TABLE inbox_events (event_id BLOB NOT NULL, consumer_group TEXT NOT NULL,
                      processed_at INTEGER DEFAULT 0, fingerprint BLOB, PRIMARY KEY (event_id, consumer_group))";
    database.connect().execute_batch(create).unwrap();
    let inbox = database.inbox().await;
    assert!(process(&inbox, "a").await.unwrap().may_acknowledge());
    let accept = async || {
        inbox
            .process_with_answer(id("b"), async |_| Ok::<_, BoxError>("accepted"))
            .await
    };
    let error = accept().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema);
    let message = error.to_string();
    database
        .connect()
        .execute_batch(message.split_once("run ").unwrap().1)
        .unwrap();
    assert_eq!(accept().await.unwrap(), Answer::New(b"accepted".into()));
    assert_eq!(accept().await.unwrap(), Answer::Repeated(b"accepted".into()));
}

#[tokio::test]
async fn table_has_exactly_the_given_name() {
    let database = Database::new();
    for name in ["{pending}", "a{now}", "it's \"quoted\""] {
        let inbox = database.inbox_with(SqliteInbox::builder().table(name)).await;
        assert!(!is_duplicate(&inbox, "a").await);
        assert!(inbox.check().await.unwrap().is_healthy());
        let find = "SELECT 1 FROM sqlite_schema WHERE name = ?1";
        assert!(database.connect().prepare(find).unwrap().exists([name]).unwrap());
    }
}
