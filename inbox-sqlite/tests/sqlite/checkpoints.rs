//! The table of checkpoints, and its timeline.

use std::time::Duration;

use inbox_core::{Checkpoints, ErrorKind, Inbox, Purge, RetryPolicy, Upkeep};
use inbox_sqlite::{SqliteInbox, SqliteTable};

use crate::{Database, id, is_duplicate, process};

fn released() -> Database {
    let database = Database::new();
    database
        .connect()
        .execute_batch(include_str!("../fixtures/09cf252.sql"))
        .unwrap();
    database
}

fn without_checkpoints() -> Database {
    let database = released();
    let mut connection = database.connect();
    SqliteTable::default().setup(&mut connection).unwrap();
    connection.execute_batch("DROP TABLE inbox_checkpoints").unwrap();
    database
}

async fn assert_works_without_checkpoints(inbox: &Inbox<SqliteInbox>) {
    let health = inbox.check().await.unwrap();
    assert!(
        health.is_healthy() && health.to_string().contains("inbox_checkpoints"),
        "{health}"
    );
    let error = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema);
    inbox.probe().await.unwrap();
    assert!(!is_duplicate(inbox, "a").await);
    assert!(inbox.forget(id("a")).await.unwrap());
    inbox.purge_with(Purge::everything(), |_| ()).await.unwrap();
}

#[tokio::test]
async fn database_works_without_the_table_until_a_setup_adds_it() {
    for setup in ["async", "sync", "sql"] {
        // The script runs only on an older database.
        let database = if setup == "sql" {
            released()
        } else {
            without_checkpoints()
        };
        let inbox = Inbox::new(SqliteInbox::open(database.path()).await.unwrap(), "group").unwrap();
        if setup != "sql" {
            assert_works_without_checkpoints(&inbox).await;
        }
        let (table, mut connection) = (SqliteTable::default(), database.connect());
        match setup {
            "async" => inbox.setup().await.unwrap(),
            "sync" => table.setup(&mut connection).unwrap(),
            _ => connection.execute_batch(&table.setup_sql()).unwrap(),
        }
        assert_eq!(inbox.check().await.unwrap().findings(), [], "{setup}");
        inbox.store().read_checkpoints(inbox.group(), "").await.unwrap();
    }
}

#[tokio::test]
async fn setup_succeeds_if_it_cannot_add_the_table() {
    let database = without_checkpoints();
    let read_only = SqliteInbox::open(format!("file:{}?mode=ro", database.path().display()));
    read_only.await.unwrap().setup().await.unwrap();

    let impatient = SqliteInbox::builder().busy_timeout(Duration::from_millis(20));
    let (impatient, other) = (impatient.open(database.path()).await.unwrap(), database.connect());
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    impatient.setup().await.unwrap();

    other
        .execute_batch("CREATE TABLE inbox_checkpoints (own TEXT); COMMIT")
        .unwrap();
    assert_works_without_checkpoints(&database.inbox().await).await;
}

#[tokio::test]
async fn restoring_a_table_changes_the_timeline() {
    let database = Database::new();
    let inbox = database.inbox().await;
    let (store, group) = (inbox.store(), inbox.group());
    let before = store.read_checkpoints(group, "").await.unwrap();
    let restore = "DROP TABLE effects; CREATE TABLE effects (name TEXT NOT NULL)";
    database.connect().execute_batch(restore).unwrap();
    assert!(!store.swap_checkpoint(group, before.swap("a", Some("1"))).await.unwrap());
    let after = store.read_checkpoints(group, "").await.unwrap();
    assert!(store.swap_checkpoint(group, after.swap("a", Some("1"))).await.unwrap());

    std::fs::remove_file(database.path()).unwrap();
    let error = store.read_checkpoints(group, "").await.unwrap_err();
    assert!(error.to_string().contains("deleted or replaced"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_gets_its_turn_beside_writers_that_never_pause() {
    let database = Database::new();
    let patient = SqliteInbox::builder().busy_timeout(Duration::from_secs(60));
    let inbox = database.inbox_with(patient).await.with_retry(RetryPolicy::never());
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..4 {
        let inbox = inbox.clone();
        writers.spawn(async move {
            for message in 0..u64::MAX {
                assert!(process(&inbox, &format!("{writer}-{message}")).await.is_ok());
            }
        });
    }
    let (store, group) = (inbox.store(), inbox.group());
    for number in 0..10 {
        let (read, text) = (store.read_checkpoints(group, "").await.unwrap(), number.to_string());
        assert!(store.swap_checkpoint(group, read.swap("a", Some(&text))).await.unwrap());
    }
    assert!(writers.try_join_next().is_none());
    writers.shutdown().await;
}
