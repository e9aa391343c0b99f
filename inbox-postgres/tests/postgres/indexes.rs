//! Indexes that are rebuilt, added, changed or dropped.

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, Inbox, Outcome, Severity};
use inbox_test_support::eventually;
use sqlx::raw_sql;

use crate::consumer::{broker, finished, run_during};
use crate::database::{Database, Server, Store, id, pool, process, write_effect};

/// The tables of each release, after the empty database.
pub(crate) const DUMPS: [&str; 12] = [
    "",
    include_str!("../fixtures/version-1.sql"),
    include_str!("../fixtures/version-2.sql"),
    include_str!("../fixtures/09cf252.sql"),
    include_str!("../fixtures/6abc485.sql"),
    include_str!("../fixtures/84f0403.sql"),
    include_str!("../fixtures/83baed9.sql"),
    include_str!("../fixtures/45e2041.sql"),
    include_str!("../fixtures/6deadf7.sql"),
    include_str!("../fixtures/d99447e.sql"),
    include_str!("../fixtures/5dfd46c8.sql"),
    include_str!("../fixtures/d95967ef.sql"),
];

/// Returns what `check` says about indexes.
async fn remarks(inbox: &Inbox<Store>) -> Vec<String> {
    let health = inbox.check().await.unwrap();
    let findings = health.findings().iter().map(|finding| finding.problem.clone());
    let all = findings.chain(health.notes().iter().cloned());
    all.filter(|remark| remark.contains("index")).collect()
}

#[tokio::test]
async fn check_names_damaged_indexes_and_prints_their_repair() {
    let database = Database::new(1).await;
    let inbox = database.inbox_with(|store| store.schema(&database.schema)).await;
    let replace = |index: &str, definition: &str| {
        format!("DROP INDEX inbox_events_{index}; CREATE INDEX inbox_events_{index} ON inbox_pending {definition}")
    };
    let by_key = r#"(consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)"#;
    let partial = "DROP INDEX inbox_events_due, inbox_events_ready, inbox_events_expiry, inbox_events_queued, \
                   inbox_events_running";
    let without_collation = "(consumer_group, lane, available_at) WHERE NOT is_behind";
    let invalidate = |index: &str| {
        format!("UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'inbox_events_{index}'::regclass")
    };
    for (damage, expected) in [
        (partial.into(), &["due", "ready", "expiry", "queued", "running"][..]),
        (replace("ready", without_collation), &["ready"]),
        (replace("queued", by_key), &["queued"]),
        (replace("running", by_key), &["running"]),
        (invalidate("list"), &["list"]),
        (invalidate("running"), &["running"]),
    ] {
        database.run(&damage).await;
        let health = inbox.check().await.unwrap();
        let [finding] = health.findings() else {
            panic!("{damage}: {health}")
        };
        assert_eq!(finding.severity, Severity::Warning);
        let names: Vec<String> = expected
            .iter()
            .map(|index| format!("\"inbox_events_{index}\""))
            .collect();
        assert!(
            finding.problem.ends_with(&format!(": {}", names.join(", "))),
            "{health}"
        );
        database.run(finding.remedy.split_once(": ").unwrap().1).await;
        assert_eq!(remarks(&inbox).await, [""; 0], "{damage}");
    }
    database.run("ALTER INDEX inbox_events_ready RENAME TO other").await;
    assert_eq!(remarks(&inbox).await, [""; 0]);
}

#[tokio::test]
async fn check_accepts_the_indexes_of_each_release_after_setup() {
    let partition = "ALTER TABLE inbox_events RENAME TO part; \
        CREATE TABLE inbox_events (LIKE part INCLUDING ALL) PARTITION BY HASH (event_id); \
        ALTER TABLE inbox_events ATTACH PARTITION part FOR VALUES WITH (MODULUS 1, REMAINDER 0)";
    for (number, dump) in DUMPS.into_iter().enumerate() {
        let database = Database::new(2).await;
        database.run(dump).await;
        let inbox = database.inbox_with(|store| store.hash_partitions(4)).await;
        let assert_accepted = async || {
            inbox.setup().await.unwrap();
            assert!(inbox.check().await.unwrap().is_healthy(), "dump {number}");
            assert_eq!(remarks(&inbox).await, [""; 0], "dump {number}");
        };
        assert_accepted().await;
        // Only a new table gets its partitions from `setup`.
        if !dump.is_empty() {
            database.run(partition).await;
            assert_accepted().await;
        }
    }
}

/// Lets `claim` begin to insert the record of `name`, and pauses it until another transaction has committed that record.
async fn lose_race<T>(database: &Database, name: &str, claim: impl Future<Output = T>) -> T {
    let mut gate = database.pool.begin().await.unwrap();
    let close = sqlx::query("SELECT pg_advisory_xact_lock(hashtext($1::text))").bind(id(name).to_string());
    close.execute(&mut *gate).await.unwrap();
    let rival = async {
        let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        eventually("the claim has paused", async || database.number(waiting).await == 1).await;
        let inbox = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
        assert_eq!(process(&inbox, name).await.unwrap(), Outcome::Processed(()));
        gate.commit().await.unwrap();
    };
    tokio::join!(Box::pin(claim), Box::pin(rival)).0
}

#[tokio::test]
async fn race_for_an_id_during_a_reindex_is_a_conflict() {
    // A reindex waits for all snapshots of the database.
    let server = Server::start();
    let database = Database::on(&server.url(), 6).await;
    database.inbox().await;
    // The server fills indexes in the order of their creation, after it has looked for an existing record.
    let gate = "CREATE FUNCTION gate(id uuid) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
            IF current_setting('application_name') = 'loser' THEN PERFORM pg_advisory_xact_lock(hashtext(id::text)); END IF; \
            RETURN 0; END $$; \
        CREATE INDEX ON inbox_events (gate(event_id)); \
        ALTER TABLE inbox_events DROP CONSTRAINT inbox_events_pkey, ADD PRIMARY KEY (event_id, consumer_group)";
    database.run(gate).await;
    let losers = pool(database.options().application_name("loser"), 3).await;
    let inbox = Inbox::new(Store::new(losers.clone()), "billing").unwrap();
    let mut snapshot = database.pool.begin().await.unwrap();
    let hold = raw_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT");
    hold.execute(&mut *snapshot).await.unwrap();

    let races = async {
        let waiting = "SELECT count(*) FROM pg_stat_progress_create_index WHERE phase = 'waiting for old snapshots'";
        eventually("the reindex waits", async || database.number(waiting).await == 1).await;
        let broker = broker(1);
        let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
        let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
        lose_race(&database, "0", run_during(consumer, finished(&broker, &database))).await;

        let claim = async |names: &[&str]| {
            let mut tx = losers.begin().await.unwrap();
            if let [name] = names {
                return inbox.try_claim(&mut tx, id(name)).await;
            }
            let deliveries: Vec<_> = names.iter().map(|name| id(name).into()).collect();
            inbox.try_claim_batch(&mut tx, &deliveries).await?.remove(0)
        };
        for names in [&["a"][..], &["b", "c"]] {
            let error = lose_race(&database, names[0], claim(names)).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
            assert!(!error.details().contains("drop"), "{error:?}");
            assert!(claim(names).await.unwrap().is_duplicate());
        }
        snapshot.commit().await.unwrap();
    };
    tokio::join!(
        database.run("REINDEX INDEX CONCURRENTLY inbox_events_pkey"),
        Box::pin(races)
    );
    assert_eq!(database.counts().await, (3, 3));
    assert_eq!(server.log().matches("violates unique constraint").count(), 3);
}

#[tokio::test]
async fn unique_violation_is_a_fault_only_if_one_id_gets_it_three_times_in_a_row() {
    use ErrorKind::{Conflict, Schema};

    const ADD: &str = "CREATE UNIQUE INDEX one_per_group ON inbox_events (consumer_group)";
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    assert_eq!(process(&inbox, "first").await.unwrap(), Outcome::Processed(()));
    let claim = async |name: &str| {
        let mut tx = database.pool.begin().await.unwrap();
        inbox.try_claim(&mut tx, id(name)).await.err().map(|error| error.kind())
    };
    database.run(ADD).await;
    for name in ["a", "b", "c", "a", "b"] {
        assert_eq!(claim(name).await, Some(Conflict));
    }
    assert_eq!(claim("a").await, Some(Schema));
    database.run("DROP INDEX one_per_group").await;
    assert_eq!(claim("b").await, None);
    database.run(ADD).await;
    assert_eq!(claim("b").await, Some(Conflict));

    // A consumer does not wait for such an index to go away.
    let run = Consumer::new(broker(1), inbox.clone()).run(async |tx, _| write_effect(tx, "").await);
    let error = Box::pin(run).await.unwrap_err();
    assert!(
        error.kind() == Schema && error.to_string().contains("one_per_group"),
        "{error}"
    );
}
