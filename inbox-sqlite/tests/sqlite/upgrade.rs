//! Databases that older and newer versions wrote.

use std::sync::Mutex;
use std::time::Duration;

use inbox_core::{
    Delivery, ErrorKind, Fingerprint, Inbox, InboxStore, Key, PendingState, SchemaVersion, SetupProgress, Upkeep,
};
use inbox_sqlite::{SqliteInbox, SqliteTable, SqliteTx};
use inbox_test_support::OneMessage;
use tokio::sync::Notify;

use crate::{Database, id, is_duplicate};

const V1: &str = include_str!("../fixtures/v1.sql");
// The messages must also be due on a machine whose clock is behind the one that wrote them.
const V2: &str = concat!(
    include_str!("../fixtures/v2.sql"),
    "UPDATE inbox_pending SET available_at = available_at / 2;"
);
const V3: &str = include_str!("../fixtures/d99447e.sql");
const SAMPLE: &str = include_str!("../../../examples/data/order-deliveries.ndjson");

type Sqlite = Inbox<SqliteInbox>;

async fn load(fixture: &str) -> (Database, Sqlite) {
    let database = Database::new();
    database.connect().execute_batch(fixture).unwrap();
    let inbox = open(&database).await;
    (database, inbox)
}

async fn open(database: &Database) -> Sqlite {
    let builder = SqliteInbox::builder().busy_timeout(Duration::from_secs(60));
    Inbox::new(builder.open(database.path()).await.unwrap(), "group").unwrap()
}

async fn assert_records_are_kept(inbox: &Sqlite) {
    assert_eq!(
        inbox.store().schema_version().await.unwrap(),
        Some(SchemaVersion::CURRENT)
    );
    assert_eq!(inbox.check().await.unwrap().findings(), []);
    let done = inbox.find(id("done")).await.unwrap().unwrap();
    assert_eq!(done.fingerprint, Some(Fingerprint::of("payload")));
    let billing = Inbox::new(inbox.store().clone(), "billing").unwrap();
    for line in SAMPLE.lines() {
        let delivery: serde_json::Value = serde_json::from_str(line).unwrap();
        let name = delivery["headers"]["Nats-Msg-Id"].as_str().unwrap();
        assert!(is_duplicate(&billing, name).await, "{name}");
    }
}

async fn assert_pending(inbox: &Sqlite, name: &str, state: PendingState) {
    let found = inbox.find_pending(id(name)).await.unwrap().unwrap();
    assert_eq!((found.state, &*found.error), (state, "it failed"));
    let message = found.message;
    assert_eq!((message.attempt, &*message.subject), (3, "orders"));
    assert_eq!(message.original_id, id(name).to_string());
    assert_eq!(
        (message.headers.get("name"), &*message.payload),
        (Some(name), name.as_bytes())
    );
    assert!(is_duplicate(inbox, name).await);
}

/// Processes the due messages, and returns their names.
async fn process_due(inbox: &Sqlite) -> Vec<String> {
    let mut names = Vec::new();
    while let Some(due) = inbox.store().take(inbox.group(), 1, Duration::MAX).await.unwrap().pop() {
        let name = String::from_utf8(due.message.payload).unwrap();
        let delivery = Delivery::new(due.message.id).with_lease(due.message.token);
        let handler = async |tx: &mut SqliteTx| tx.execute("INSERT INTO effects VALUES (?1)", [&name]);
        assert!(inbox.process(delivery, handler).await.unwrap().may_acknowledge());
        names.push(name);
    }
    names
}

async fn assert_retried_once(database: &Database, inbox: &Sqlite, name: &str) {
    assert!(inbox.retry_checked(id(name)).await.unwrap());
    assert_eq!(process_due(inbox).await, [name]);
    SqliteTable::default().setup(&mut database.connect()).unwrap();
    assert!(!inbox.retry_checked(id(name)).await.unwrap());
    assert!(is_duplicate(inbox, name).await);
    assert_eq!(database.effects(name), 1);
}

#[tokio::test]
async fn version_1_is_migrated_by_setup_or_by_its_sql() {
    for by_sql in [false, true] {
        let (database, inbox) = load(V1).await;
        if by_sql {
            database
                .connect()
                .execute_batch(&SqliteTable::default().setup_sql())
                .unwrap();
        } else {
            inbox.setup().await.unwrap();
            let key = Key::new(inbox.group().clone(), id("done"));
            assert_eq!(inbox.store().find_answer(&key).await.unwrap(), None);
        }
        assert_records_are_kept(&inbox).await;
        for name in ["dead", "purged", "on trial", "putting back"] {
            assert_pending(&inbox, name, PendingState::Dead).await;
            assert_retried_once(&database, &inbox, name).await;
        }
        for name in ["processed on trial", "processed after putting back"] {
            assert!(!inbox.retry_checked(id(name)).await.unwrap());
            assert!(is_duplicate(&inbox, name).await);
        }
    }
}

#[tokio::test]
async fn old_dead_letter_that_was_processed_later_is_discarded() {
    let (_database, inbox) = load(&format!(
        "{V1} UPDATE inbox_events SET processed_at = processed_at + 5000"
    ))
    .await;
    inbox.setup().await.unwrap();
    let found = inbox.find_pending(id("dead")).await.unwrap().unwrap();
    assert_eq!(found.state, PendingState::Discarded);
    assert!(found.error.starts_with("do not retry"), "{found:?}");
}

#[tokio::test]
async fn dead_letters_that_version_2_overlooked_are_not_hidden() {
    let pending = &V2[V2.find("CREATE TABLE IF NOT EXISTS \"inbox_pending\"").unwrap()..];
    let (create, _) = pending.split_once(';').unwrap();
    let (_database, inbox) = load(&format!("{V1} {create}")).await;
    assert_eq!(inbox.count_pending().await.unwrap_err().kind(), ErrorKind::Schema);
    inbox.setup().await.unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().dead, 4);
}

#[tokio::test]
async fn version_2_is_migrated() {
    let (database, inbox) = load(V2).await;
    inbox.setup().await.unwrap();
    assert_records_are_kept(&inbox).await;
    let key = Key::new(inbox.group().clone(), id("done"));
    assert_eq!(inbox.store().find_answer(&key).await.unwrap().unwrap(), b"answer");
    for name in ["waiting", "running", "dead", "discarded"] {
        assert_pending(&inbox, name, PendingState::from_name(name).unwrap()).await;
    }
    assert_eq!(inbox.count_pending().await.unwrap().leased, 1);
    assert_eq!(process_due(&inbox).await, ["running", "waiting"]);
    assert_retried_once(&database, &inbox, "dead").await;
}

#[tokio::test]
async fn old_versions_ask_for_setup_and_still_recognise_duplicates() {
    for (fixture, version) in [(V1, SchemaVersion::V1), (V2, SchemaVersion::V2)] {
        let (_database, inbox) = load(fixture).await;
        assert_eq!(inbox.store().schema_version().await.unwrap(), Some(version));
        let health = inbox.check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("inbox setup"),
            "{health}"
        );
        assert_eq!(inbox.probe().await.unwrap_err().kind(), ErrorKind::Schema);
        assert!(is_duplicate(&inbox, "done").await);
    }
}

#[tokio::test]
async fn newer_version_is_refused() {
    let database = Database::new();
    let inbox = database.inbox().await;
    database
        .connect()
        .execute_batch("INSERT INTO inbox_events_schema VALUES (99)")
        .unwrap();
    for refused in [
        inbox.setup().await,
        inbox.probe().await,
        SqliteTable::default().setup(&mut database.connect()),
    ] {
        assert!(refused.unwrap_err().to_string().contains("schema version 99"));
    }
    assert!(!inbox.check().await.unwrap().is_healthy());
}

#[tokio::test]
async fn interrupted_migration_is_finished_by_several_stores_at_once() {
    const MORE: &str = "
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1600)
        INSERT INTO inbox_events_dead_letters
        SELECT randomblob(16), 'group', i, 'dead', 1, NULL, '', '', '', '[]', x'' FROM n";
    let (database, inbox) = load(&format!("{V1} {MORE}")).await;
    let (reports, reported) = (Mutex::new(Vec::new()), Notify::new());
    let progress = |progress: SetupProgress| {
        reports.lock().unwrap().push(progress.done);
        reported.notify_one();
    };
    tokio::select! {
        biased;
        () = reported.notified() => {}
        _ = inbox.store().setup_with_progress(&progress) => panic!("setup reported no progress"),
    }
    assert_eq!(*reports.lock().unwrap(), [500]);
    assert!(!inbox.check().await.unwrap().is_healthy());

    let (second, third) = (open(&database).await, open(&database).await);
    tokio::try_join!(inbox.setup(), second.setup(), third.setup()).unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().dead, 1604);
    assert_records_are_kept(&inbox).await;
}

#[tokio::test]
async fn missing_trigger_is_reported_and_repaired() {
    let (database, inbox) = load(V2).await;
    inbox.setup().await.unwrap();
    let damage = "DROP TRIGGER inbox_pending_deleted; DELETE FROM inbox_pending WHERE state = 'running'";
    database.connect().execute_batch(damage).unwrap();
    assert!(!inbox.check().await.unwrap().is_healthy());
    inbox.setup().await.unwrap();
    assert_eq!(process_due(&inbox).await, ["waiting"]);
}

#[tokio::test]
async fn new_and_migrated_files_store_their_version_and_have_no_lockout() {
    const FACTS: &str = "SELECT max(version), (SELECT count(*) FROM sqlite_schema WHERE name LIKE '%lockout') \
                         FROM inbox_events_schema";
    for data in ["", V1, V2, V3] {
        let (database, inbox) = load(data).await;
        inbox.setup().await.unwrap();
        let facts = database
            .connect()
            .query_row(FACTS, [], |row| Ok((row.get(0)?, row.get(1)?)));
        assert_eq!(facts, Ok((4, 0)));
    }
}

#[tokio::test]
async fn file_that_release_0_2_migrated_is_current_without_setup() {
    let data = include_str!("../fixtures/d95967ef.sql");
    let (_database, inbox) = load(&format!("{data} UPDATE inbox_events_schema SET version = 3;")).await;
    let version = inbox.store().schema_version().await.unwrap();
    assert_eq!(version, Some(SchemaVersion::CURRENT));
    inbox.probe().await.unwrap();
}

#[tokio::test]
async fn printed_sql_migrates_version_3_once_and_keeps_the_applications_triggers() {
    const TRIGGER: &str = "
        CREATE TRIGGER audit AFTER DELETE ON inbox_pending BEGIN INSERT INTO effects VALUES ('deleted'); END";
    let (database, inbox) = load(&format!("{V3} {TRIGGER}")).await;
    let (connection, sql) = (database.connect(), SqliteTable::default().setup_sql());
    connection.execute_batch(&sql).unwrap();
    let error = connection.execute_batch(&sql).unwrap_err();
    assert!(error.to_string().contains("duplicate column name"), "{error}");
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);
    let deleted = connection.execute("DELETE FROM inbox_pending", []).unwrap();
    assert_eq!(database.effects("deleted") as usize, deleted);
}
