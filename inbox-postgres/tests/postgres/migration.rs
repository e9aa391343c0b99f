//! Migrates the data that older versions wrote. `fixtures/README.md` says where it comes from.

use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use inbox_core::{
    Answer, BoxError, Delivery, ErrorKind, Headers, Inbox, Outcome, Pending, PendingState, SchemaVersion,
    SetupProgress, Transactions, Upkeep,
};
use inbox_test_support::{OneMessage, eventually};

use crate::database::{Database, Store, id, pool, process, write_effect};

const VERSION_1: &str = include_str!("../fixtures/version-1.sql");
const OPENED_BY_2: &str = include_str!("../fixtures/version-1-opened-by-2.sql");
const VERSION_2: &str = include_str!("../fixtures/version-2.sql");
const SAMPLE: &str = include_str!("../../../examples/data/order-deliveries.ndjson");

async fn load(dump: &str) -> (Database, Inbox<Store>) {
    let database = Database::new(4).await;
    database.run(dump).await;
    let inbox = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
    (database, inbox)
}

async fn assert_refused(inbox: &Inbox<Store>, advice: &str) {
    let error = inbox.probe().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Schema && error.to_string().contains(advice),
        "{error}"
    );
    let health = inbox.store().check().await.unwrap();
    assert!(!health.is_healthy() && health.to_string().contains(advice), "{health}");
}

/// Migrates twice, and checks that the table of records is the same file, with the same indexes and records.
async fn migrate(database: &Database, inbox: &Inbox<Store>, from: SchemaVersion, by_script: bool) {
    assert_eq!(inbox.store().schema_version().await.unwrap(), Some(from));
    assert_refused(inbox, "`setup`").await;
    let files = "SELECT (pg_relation_filenode('inbox_events')::bigint + sum(indexrelid::bigint))::bigint \
                 FROM pg_index WHERE indrelid = 'inbox_events'::regclass";
    let before = database.number(files).await;
    for _ in 0..2 {
        if by_script {
            database.run(&inbox.store().setup_sql()).await;
        } else {
            inbox.setup().await.unwrap();
        }
    }
    assert_eq!(database.number(files).await, before);
    assert_eq!(
        inbox.store().schema_version().await.unwrap(),
        Some(SchemaVersion::CURRENT)
    );
    assert!(inbox.store().check().await.unwrap().findings().is_empty());

    let lines = SAMPLE
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let sample: Vec<Delivery> = lines
        .map(|line| id(line["headers"]["Nats-Msg-Id"].as_str().unwrap()).into())
        .collect();
    let mut tx = inbox.store().begin().await.unwrap();
    let claims = inbox.try_claim_batch(&mut tx, &sample).await.unwrap();
    assert!(claims.into_iter().all(|claim| claim.unwrap().is_duplicate()));
    let other_payload = inbox.try_claim(&mut tx, id("fingerprint").with_payload("[]")).await;
    assert_eq!(other_payload.unwrap_err().kind(), ErrorKind::PayloadMismatch);
    let same_payload = inbox.try_claim(&mut tx, id("fingerprint").with_payload("{}")).await;
    assert!(same_payload.unwrap().is_duplicate());
    inbox.store().rollback(tx).await.unwrap();
}

#[tokio::test]
async fn setup_does_not_migrate_if_it_rejects_the_server() {
    let (database, inbox) = load(VERSION_2).await;
    let before = inbox.store().schema_version().await.unwrap();
    database.run("ALTER TABLE inbox_events SET UNLOGGED").await;
    assert_eq!(inbox.setup().await.unwrap_err().kind(), ErrorKind::UnsafeServer);
    assert_eq!(inbox.store().schema_version().await.unwrap(), before);
}

async fn assert_whole(inbox: &Inbox<Store>, name: &str, state: PendingState) {
    let pending = inbox.find_pending(id(name)).await.unwrap().unwrap();
    let message = &pending.message;
    assert_eq!((pending.state, message.attempt), (state, 5), "{name}");
    assert!(pending.error.ends_with("no such customer"), "{name}");
    assert_eq!((&*message.subject, &*message.origin), ("order.created", "ORDERS 17"));
    assert_eq!(
        message.published_at,
        Some(UNIX_EPOCH + Duration::from_secs(1_700_000_000))
    );
    assert_eq!(
        message.headers,
        Headers::from_iter([("text", &b"a"[..]), ("bytes", b"\xff")])
    );
    assert_eq!(message.payload, b"\0\xff");
    assert!(
        matches!(process(inbox, name).await.unwrap(), Outcome::Duplicate(_)),
        "{name}"
    );
}

/// Processes all due messages, which must be these.
async fn assert_due(inbox: &Inbox<Store>, names: &[&str]) {
    let mut processed = Vec::new();
    while let Some(taken) = inbox
        .store()
        .take(inbox.group(), 1, Duration::from_hours(1))
        .await
        .unwrap()
        .pop()
    {
        let delivery = Delivery::new(taken.message.id).with_lease(taken.message.token);
        let outcome = inbox
            .process(delivery, async |tx| write_effect(tx, "retried").await)
            .await;
        assert_eq!(outcome.unwrap(), Outcome::Processed(()));
        processed.push(taken.message.id);
    }
    assert_eq!(processed, names.iter().map(id).collect::<Vec<_>>());
}

async fn assert_retried_once(inbox: &Inbox<Store>, name: &str) {
    assert_whole(inbox, name, PendingState::Dead).await;
    assert!(inbox.retry_checked(id(name)).await.unwrap());
    assert_due(inbox, &[name]).await;
    assert!(!inbox.retry_checked(id(name)).await.unwrap());
}

#[tokio::test]
async fn version_1_keeps_records_and_dead_letters() {
    for (later, by_script) in [("", false), ("", true), (OPENED_BY_2, false), (OPENED_BY_2, true)] {
        let (database, inbox) = load(&format!("{VERSION_1}{later}")).await;
        assert_eq!(inbox.count_pending().await.unwrap_err().kind(), ErrorKind::Schema);
        migrate(&database, &inbox, SchemaVersion::V1, by_script).await;
        for name in ["dead", "dead, purged", "on trial", "putting back"] {
            assert_retried_once(&inbox, name).await;
        }
        for name in ["on trial, processed", "putting back, processed"] {
            assert!(!inbox.retry_checked(id(name)).await.unwrap(), "{name}");
        }
        assert_whole(&inbox, "dead, purged, processed", PendingState::Discarded).await;
        assert_eq!(database.counts().await.1, 4);
        let answer = inbox.process_with_answer(id("new"), async |_| Ok::<_, BoxError>("accepted"));
        assert_eq!(answer.await.unwrap(), Answer::New(b"accepted".into()));
    }
}

#[tokio::test]
async fn version_2_keeps_records_answers_and_pending_messages() {
    for by_script in [false, true] {
        let (database, inbox) = load(VERSION_2).await;
        assert_eq!(
            process(&inbox, "before the migration").await.unwrap(),
            Outcome::Processed(())
        );
        migrate(&database, &inbox, SchemaVersion::V2, by_script).await;
        assert_eq!(
            inbox.find_answer(id("fingerprint")).await.unwrap().unwrap(),
            b"accepted"
        );
        for state in [PendingState::Waiting, PendingState::Running, PendingState::Discarded] {
            assert_whole(&inbox, state.as_str(), state).await;
        }
        assert_eq!(inbox.count_pending().await.unwrap().leased, 1);
        let keys = ["customer-1".to_owned(), "é".repeat(1_001)];
        let mut tx = inbox.store().begin().await.unwrap();
        assert_eq!(
            inbox.store().blocked_keys(&mut tx, inbox.group(), &keys).await.unwrap(),
            keys
        );
        inbox.store().rollback(tx).await.unwrap();
        // The clock of this machine may be behind that of the fixture.
        database
            .run("UPDATE inbox_pending SET available_at = available_at - interval '10 years'")
            .await;
        assert_due(&inbox, &["running", "waiting", "long key"]).await;
        assert_retried_once(&inbox, "dead").await;
        assert_eq!(database.counts().await.1, 5);
    }
}

#[tokio::test]
async fn killed_migration_is_finished_by_several_processes_at_once() {
    let (database, inbox) = load(VERSION_1).await;
    let more = "INSERT INTO inbox_events_dead_letters SELECT md5(n::text)::uuid, now(), NULL, 1, 'billing', 'dead', \
                '', '', 'failed', '[]', '' FROM generate_series(1, 2000) n";
    database.run(more).await;
    let halfway = tokio::sync::Notify::new();
    let progress = |progress: SetupProgress| {
        if progress == SetupProgress::new("moving dead letters", 500) {
            halfway.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = halfway.notified() => {}
        ended = inbox.store().setup_with_progress(&progress) => panic!("{ended:?}"),
    }
    assert_refused(&inbox, "`setup`").await;
    let setups = [(); 4].map(|()| {
        let options = database.options();
        tokio::spawn(async move { Store::new(pool(options, 1).await).setup().await })
    });
    for setup in setups {
        setup.await.unwrap().unwrap();
    }
    assert_eq!(inbox.count_pending().await.unwrap().dead, 2_004);
}

#[tokio::test]
async fn claims_continue_while_the_migration_waits_for_a_long_transaction() {
    let (database, inbox) = load(VERSION_1).await;
    let mut long = database.pool.begin().await.unwrap();
    assert!(inbox.try_claim(&mut long, id("long")).await.unwrap().is_new());
    let attempts = Mutex::new(0);
    let progress = |progress: SetupProgress| {
        *attempts.lock().unwrap() += u32::from(progress.step == "adding the column for answers");
    };
    let consumer = async {
        eventually("the migration tries again", async || *attempts.lock().unwrap() > 1).await;
        assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
        long.commit().await.unwrap();
    };
    tokio::join!(inbox.store().setup_with_progress(&progress), consumer)
        .0
        .unwrap();
    inbox.probe().await.unwrap();
}

#[tokio::test]
async fn purge_during_the_migration_keeps_the_records_of_dead_letters() {
    let (database, inbox) = load(VERSION_1).await;
    // Leaves only the step that moves the letters, so that the script locks no table against the purge.
    database
        .run("ALTER TABLE inbox_events_dead_letters RENAME TO hidden")
        .await;
    inbox.setup().await.unwrap();
    database
        .run("ALTER TABLE hidden RENAME TO inbox_events_dead_letters")
        .await;
    database
        .run("UPDATE inbox_events SET processed_at = processed_at - interval '10 years'")
        .await;
    let mut migration = database.pool.begin().await.unwrap();
    let script = sqlx::raw_sql(sqlx::AssertSqlSafe(inbox.store().setup_sql()));
    script.execute(&mut *migration).await.unwrap();
    assert!(inbox.purge(Duration::from_hours(24)).await.unwrap() >= 400);
    migration.commit().await.unwrap();
    assert_retried_once(&inbox, "dead").await;
}

#[tokio::test]
async fn newer_version_is_refused() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database
        .run("COMMENT ON TABLE inbox_pending IS 'inbox-pattern schema 5'")
        .await;
    assert_refused(&inbox, "upgrade").await;
    assert!(inbox.setup().await.unwrap_err().to_string().contains("upgrade"));
    let script = sqlx::raw_sql(sqlx::AssertSqlSafe(inbox.store().setup_sql()));
    let error = script.execute(&database.pool).await.unwrap_err();
    assert!(error.to_string().contains("newer"), "{error}");
}

#[tokio::test]
async fn names_stay_text_in_the_script() {
    let database = Database::new(1).await;
    let store = Store::builder(database.pool.clone())
        .table(r#"{pending} $inbox$ ' \ " %"#)
        .build()
        .unwrap();
    database.run(&store.setup_sql()).await;
    assert!(store.check().await.unwrap().findings().is_empty());
}
