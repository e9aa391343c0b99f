//! Data of other schema versions.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::try_join_all;
use inbox_core::{
    ErrorKind, Fingerprint, Inbox, InboxStore, Outcome, PendingState, SchemaVersion, Transactions, Upkeep,
};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_support::eventually;
use sqlx::raw_sql;

use crate::database::{Database, id, process};
use crate::messages::work;

pub(crate) const VERSION_2: &str = include_str!("../fixtures/version-2.sql");

const SAMPLE: &str = include_str!("../../../examples/data/order-deliveries.ndjson");

async fn version_2() -> (Database, Inbox<MySqlInbox>) {
    let database = Database::new(6).await;
    database.run(VERSION_2).await;
    let inbox = Inbox::new(MySqlInbox::new(database.pool.clone()), "billing").unwrap();
    (database, inbox)
}

async fn assert_is_current(store: &MySqlInbox) {
    assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::CURRENT));
    store.ready().await.unwrap();
    assert!(store.check().await.unwrap().is_healthy());
}

async fn assert_is_refused(store: &MySqlInbox, remedy: &str) {
    let error = store.ready().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Schema && error.to_string().contains(remedy),
        "{error}"
    );
    let health = store.check().await.unwrap();
    assert!(!health.is_healthy() && health.to_string().contains(remedy), "{health}");
}

#[tokio::test]
async fn data_of_version_2_is_complete_after_setup() {
    let (database, inbox) = version_2().await;
    inbox.setup().await.unwrap();
    assert_is_current(inbox.store()).await;
    for line in SAMPLE.lines() {
        let delivery: serde_json::Value = serde_json::from_str(line).unwrap();
        let outcome = process(&inbox, delivery["headers"]["Nats-Msg-Id"].as_str().unwrap()).await;
        assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{outcome:?}");
    }
    let record = inbox.find(id("answered")).await.unwrap().unwrap();
    assert_eq!(record.fingerprint, Some(Fingerprint::of("order")));
    assert_eq!(
        inbox.store().find_answer(&record.key).await.unwrap().unwrap(),
        b"201 Created"
    );
    for state in PendingState::ALL {
        assert_eq!(
            inbox.find_pending(id(state.as_str())).await.unwrap().unwrap().state,
            state
        );
    }
    let dead = inbox.find_pending(id("dead")).await.unwrap().unwrap();
    assert_eq!(dead.error, "no such product");
    assert_eq!(dead.message.headers.get("Shop"), Some("Zürich"));

    // This machine's clock may be behind the one that wrote the data.
    database
        .run("UPDATE inbox_pending SET available_at = available_at - INTERVAL 20 YEAR")
        .await;
    assert_eq!(work(&inbox, 10, 10).await, ["running"]);
    assert_eq!(work(&inbox, 10, 10).await, ["waiting", "behind"]);
    assert!(inbox.retry_checked(id("dead")).await.unwrap());
    assert_eq!(work(&inbox, 10, 10).await, ["dead"]);
    assert!(!inbox.retry_checked(id("dead")).await.unwrap());
    assert_eq!(database.counts().await, (406, 4));
}

#[tokio::test]
async fn version_2_asks_for_setup_but_claims_work() {
    let (_database, inbox) = version_2().await;
    assert_eq!(inbox.store().schema_version().await.unwrap(), Some(SchemaVersion::V2));
    assert_is_refused(inbox.store(), "call `setup`").await;
    assert!(matches!(process(&inbox, "answered").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(process(&inbox, "new").await.unwrap(), Outcome::Processed(()));
}

#[tokio::test]
async fn newer_version_is_refused() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database
        .run("ALTER TABLE inbox_pending COMMENT = 'inbox schema version 5'")
        .await;
    database.run(&inbox.store().setup_sql()).await;
    assert_eq!(inbox.setup().await.unwrap_err().kind(), ErrorKind::Schema);
    assert_is_refused(inbox.store(), "upgrade the program").await;
}

#[tokio::test]
async fn printed_sql_migrates_and_can_run_again() {
    for name in ["inbox", "it's {pending} `ü`", r"back\'slash"] {
        let database = Database::new(1).await;
        let builder = MySqlInbox::builder(database.pool.clone());
        let store = builder.table(format!("{name}_events")).build().unwrap();
        assert_eq!(store.schema_version().await.unwrap(), None);
        let (tables, _) = VERSION_2.split_once("INSERT").unwrap();
        database.run(&tables.replace("inbox", &name.replace('`', "``"))).await;
        for _ in 0..2 {
            database.run(&store.setup_sql()).await;
            assert_is_current(&store).await;
        }
    }
}

#[tokio::test]
async fn several_processes_migrate_at_once_while_a_claim_is_open() {
    let (_database, inbox) = version_2().await;
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("open")).await.unwrap().is_new());
    try_join_all((0..4).map(|_| inbox.setup())).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    assert_is_current(inbox.store()).await;
}

#[tokio::test]
async fn migration_that_waits_reports_progress_lets_claims_pass_and_can_be_killed() {
    let (database, inbox) = version_2().await;
    let mut reader = database.pool.begin().await.unwrap();
    raw_sql("SELECT * FROM inbox_pending")
        .execute(&mut *reader)
        .await
        .unwrap();
    let reports = AtomicU32::new(0);
    let progress = |_| {
        reports.fetch_add(1, Ordering::SeqCst);
    };
    let meanwhile = async {
        eventually("it tries again", async || reports.load(Ordering::SeqCst) > 1).await;
        process(&inbox, "new").await.unwrap()
    };
    tokio::select! {
        ended = inbox.store().setup_with_progress(&progress) => panic!("{ended:?}"),
        outcome = meanwhile => assert_eq!(outcome, Outcome::Processed(())),
    }
    reader.rollback().await.unwrap();
    inbox.setup().await.unwrap();
    assert_is_current(inbox.store()).await;
    assert_eq!(database.number("SELECT COUNT(*) FROM inbox_pending").await, 6);
}

#[tokio::test]
async fn new_and_migrated_tables_store_their_version_and_have_no_lockout() {
    const COMMENT: &str = "SELECT COUNT(*) FROM information_schema.tables \
                           WHERE table_schema = DATABASE() AND table_comment = 'inbox schema version 4'";
    const LOCKOUT: &str =
        "SELECT COUNT(*) FROM information_schema.columns WHERE table_schema = DATABASE() AND column_name = 'lockout'";
    for data in ["DO 0", VERSION_2, include_str!("../fixtures/d99447e.sql")] {
        let database = Database::new(1).await;
        database.run(data).await;
        database.inbox().await;
        assert_eq!((database.number(COMMENT).await, database.number(LOCKOUT).await), (1, 0));
    }
}

#[tokio::test]
async fn table_that_release_0_2_migrated_is_current_without_setup() {
    let database = Database::new(2).await;
    database.run(include_str!("../fixtures/d95967ef.sql")).await;
    database
        .run("ALTER TABLE inbox_pending COMMENT = 'inbox schema version 3'")
        .await;
    assert_is_current(&MySqlInbox::new(database.pool.clone())).await;
}

/// Each step is one `ALTER TABLE`, so a migration can only stop between two of them.
#[tokio::test]
async fn migration_that_stopped_at_version_3_resumes() {
    let (database, inbox) = version_2().await;
    let sql = inbox.store().setup_sql();
    let (first_step, _) = sql.split_once("DEALLOCATE").unwrap();
    database.run(first_step).await;
    assert_eq!(inbox.store().schema_version().await.unwrap(), Some(SchemaVersion::V3));
    assert_is_refused(inbox.store(), "call `setup`").await;
    inbox.setup().await.unwrap();
    assert_is_current(inbox.store()).await;
    assert_eq!(database.number("SELECT COUNT(*) FROM inbox_pending").await, 6);
}
