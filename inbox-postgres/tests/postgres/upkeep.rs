//! Setup, checks and purging.

use std::time::Duration;

use inbox_core::{Answer, BoxError, ErrorKind, Inbox, Purge, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_postgres::sqlx;
use inbox_postgres::sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use inbox_test_support::eventually;
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::database::{Database, id, ids, pool};
use crate::sql::assert_table_is_unsuitable;

const DAY: Duration = Duration::from_hours(24);

#[tokio::test]
async fn many_processes_can_set_up_at_once() {
    for _ in 0..3 {
        let database = Database::new(1).await;
        let setups = (0..12).map(|_| {
            let options = database.options();
            tokio::spawn(async move { PostgresInbox::new(pool(options, 1).await).setup().await })
        });
        for setup in setups.collect::<Vec<_>>() {
            setup.await.unwrap().unwrap();
        }
    }
}

#[tokio::test]
async fn setup_notices_tables_that_were_created_while_it_waited() {
    let database = Database::new(3).await;
    let (name, options) = (&database.schema, database.options());
    let store = PostgresInbox::builder(pool(options.application_name(name), 1).await);
    let store = store.longest_wait(Duration::from_millis(1)).build().unwrap();
    let mut other = database.pool.acquire().await.unwrap();
    let lock = "SELECT pg_advisory_lock(x'696e626f78'::bigint)";
    sqlx::raw_sql(lock).execute(&mut *other).await.unwrap();
    let (sql, setup) = (store.setup_sql(), tokio::spawn(async move { store.setup().await }));
    let waiting =
        format!("SELECT count(*) FROM pg_stat_activity WHERE application_name = '{name}' AND wait_event = 'advisory'");
    eventually("the setup waits", async || database.number(&waiting).await == 1).await;
    sqlx::raw_sql(sqlx::AssertSqlSafe(sql))
        .execute(&mut *other)
        .await
        .unwrap();
    // Creating an index would have to wait for this transaction.
    let mut tx = database.pool.begin().await.unwrap();
    let write = "INSERT INTO inbox_events (event_id, consumer_group) VALUES (md5(random()::text)::uuid, 'billing')";
    sqlx::raw_sql(write).execute(&mut *tx).await.unwrap();
    other.close().await.unwrap();
    setup.await.unwrap().unwrap();
}

#[tokio::test]
async fn role_without_privileges_gets_the_sql_to_run() {
    let database = Database::new(1).await;
    let (schema, role) = (&database.schema, format!("r_{}", database.schema));
    database
        .run(&format!(
            "CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {role}"
        ))
        .await;
    let restricted = PostgresInbox::new(pool(database.options().username(&role), 1).await);
    let error = restricted.setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    let message = error.to_string();
    let (_, sql) = message.split_once(":\n").unwrap();
    assert_eq!(sql, restricted.setup_sql());
    database.run(sql).await;

    let health = restricted.check().await.unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("grant SELECT"),
        "{health}"
    );
    database
        .run(&format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}"
        ))
        .await;
    restricted.setup().await.unwrap();
    assert!(restricted.check().await.unwrap().findings().is_empty());
    database.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
}

#[tokio::test]
async fn unsuitable_tables_are_reported() {
    for (table, expected) in [
        (
            "CREATE TABLE inbox_events (event_id uuid, processed_at timestamptz, consumer_group text)",
            "setup_sql",
        ),
        (
            "CREATE TABLE inbox_events (event_id text, consumer_group text, UNIQUE (event_id, consumer_group))",
            "setup_sql",
        ),
        ("CREATE TABLE inbox_events (event_id uuid PRIMARY KEY)", "setup_sql"),
        ("CREATE VIEW inbox_events AS SELECT 1", "setup_sql"),
        // Every new message would find its own record and count as a duplicate.
        (
            "CREATE TABLE inbox_events (event_id uuid, processed_at timestamptz, consumer_group text, fingerprint uuid, \
             UNIQUE (event_id, consumer_group)); \
             CREATE TABLE this_year () INHERITS (inbox_events); \
             CREATE FUNCTION move() RETURNS trigger LANGUAGE plpgsql AS \
             'BEGIN INSERT INTO this_year VALUES (NEW.*); RETURN NULL; END'; \
             CREATE TRIGGER move BEFORE INSERT ON inbox_events FOR EACH ROW EXECUTE FUNCTION move()",
            "triggers",
        ),
    ] {
        assert_table_is_unsuitable(table, expected).await;
    }
}

#[tokio::test]
async fn check_reports_settings_that_lose_commits() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    assert!(inbox.check().await.unwrap().findings().is_empty());
    database
        .run("ALTER TABLE inbox_events SET UNLOGGED; SET synchronous_commit = off")
        .await;
    let health = inbox.check().await.unwrap().to_string();
    assert!(
        health.contains("unlogged") && health.contains("synchronous_commit is off"),
        "{health}"
    );
    database.run("SET default_transaction_read_only = on").await;
    let health = inbox.check().await.unwrap();
    assert!(health.to_string().contains("read-only"), "{health}");
}

#[tokio::test]
async fn check_reports_an_encoding_without_all_characters() {
    let database = Database::new(1).await;
    let name = &database.schema;
    let create = format!("CREATE DATABASE {name} ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0");
    database.run(&create).await;
    let store = PostgresInbox::new(
        pool(
            database.options().database(name).options([("search_path", "public")]),
            1,
        )
        .await,
    );
    store.setup().await.unwrap();
    let health = store.check().await.unwrap();
    assert!(health.to_string().contains("encoding"), "{health}");
    store.pool().close().await;
    database.run(&format!("DROP DATABASE {name}")).await;
}

#[tokio::test]
async fn nats_outbox_table_works_unchanged() {
    let database = Database::new(1).await;
    database
        .run(
            "CREATE TABLE inbox_events (id bigserial PRIMARY KEY, event_id uuid NOT NULL, \
             consumer_group text NOT NULL, \
             processed_at timestamptz NOT NULL DEFAULT now(), UNIQUE (event_id, consumer_group))",
        )
        .await;
    let inbox = database.inbox().await;
    assert!(inbox.check().await.unwrap().findings().is_empty());
    database
        .run(&format!(
            "INSERT INTO inbox_events (event_id, consumer_group) VALUES ('{}', 'billing')",
            id("a")
        ))
        .await;
    let mut tx = database.pool.begin().await.unwrap();
    assert!(inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
    assert!(
        inbox
            .try_claim_batch(&mut tx, &ids("b", 3))
            .await
            .unwrap()
            .iter()
            .all(Result::is_ok)
    );
    let error = inbox.try_claim(&mut tx, id("c").with_payload("{}")).await.unwrap_err();
    assert!(error.to_string().contains("fingerprint"), "{error}");
    drop(tx);
    assert_eq!(inbox.store().groups().await.unwrap(), [inbox.group().clone()]);
    let counts = inbox.store().count_records(inbox.group()).await.unwrap();
    assert_eq!((counts.total, counts.per_minute[0]), (1, 1));

    let accept = async || {
        inbox
            .process_with_answer(id("d"), async |_| Ok::<_, BoxError>("accepted"))
            .await
    };
    let error = accept().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema);
    let message = error.to_string();
    database.run(message.split_once("run ").unwrap().1).await;
    assert_eq!(accept().await.unwrap(), Answer::New(b"accepted".into()));
    assert_eq!(accept().await.unwrap(), Answer::Repeated(b"accepted".into()));

    database
        .run("UPDATE inbox_events SET processed_at = now() - interval '8 days'")
        .await;
    assert_eq!(inbox.purge(7 * DAY).await.unwrap(), 2);
    let ages = inbox.store().record_ages(inbox.group()).await;
    assert_eq!(ages.unwrap_err().kind(), ErrorKind::Unsupported);
}

async fn fill(database: &Database, group: &str, records: u32, days: u32) {
    let sql = format!(
        "INSERT INTO inbox_events (event_id, consumer_group, processed_at) SELECT md5(random()::text)::uuid, '{group}', \
         now() - interval '{days} days' - n * interval '1 second' FROM generate_series(1, {records}) n"
    );
    database.run(&sql).await;
}

#[tokio::test]
async fn purge_uses_the_index_with_and_without_statistics() {
    for analyze in ["", "ANALYZE inbox_events"] {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        database
            .run("ALTER TABLE inbox_events SET (autovacuum_enabled = off)")
            .await;
        fill(&database, "kept for longer", 20_000, 30).await;
        fill(&database, "billing", 20_000, 8).await;
        database.run(analyze).await;
        let reads = "SELECT (heap_blks_hit + heap_blks_read)::bigint FROM pg_statio_user_tables \
                     WHERE relid = 'inbox_events'::regclass";
        let purge = Purge::older_than(7 * DAY)
            .of_group(inbox.group().clone())
            .in_steps_of(100.try_into().unwrap());
        let before = database.statistic(reads).await;
        assert_eq!(inbox.store().purge(&purge).await.unwrap().removed, 100);
        let blocks = database.statistic(reads).await - before;
        assert!(blocks < 1_000, "{blocks} blocks read to delete 100 records");
    }
}

#[tokio::test]
async fn purge_without_a_group_deletes_old_records_of_all_groups() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    fill(&database, "billing", 30, 8).await;
    fill(&database, "shipping", 30, 8).await;
    fill(&database, "shipping", 5, 6).await;
    let dead_letter = "INSERT INTO inbox_pending (event_id, consumer_group, message_id, state, attempts, error, \
                       created_at, subject, origin, token, headers, payload) \
                       SELECT event_id, 'billing', '', 'dead', 1, '', processed_at, '', '', 1, '', '' \
                       FROM inbox_events WHERE consumer_group = 'billing' LIMIT 1";
    database.run(dead_letter).await;
    let purge = Purge::older_than(7 * DAY).in_steps_of(20.try_into().unwrap());
    while inbox.store().purge(&purge).await.unwrap().more {}
    assert_eq!(database.counts().await.0, 6);
}

#[tokio::test]
async fn records_of_a_large_group_are_estimated() {
    let database = Database::new(1).await;
    // Without indexes, this takes less than a second.
    let fill = "CREATE TABLE inbox_events (event_id uuid, consumer_group text, processed_at timestamptz); \
                INSERT INTO inbox_events SELECT '6ba7b810-9dad-11d1-80b4-00c04fd430c8', 'billing', \
                now() - n * interval '5 milliseconds' FROM generate_series(1, 600000) n";
    database.run(fill).await;
    let store = PostgresInbox::new(database.pool.clone());
    let counts = store.count_records(&"billing".try_into().unwrap()).await.unwrap();
    let is_near = |count: u64, expected: u64| count.abs_diff(expected) < expected / 5;
    assert!(counts.is_estimate && is_near(counts.total, 600_000), "{counts:?}");
    let mut per_minute = counts.per_minute.iter();
    assert!(per_minute.all(|count| is_near(*count, 12_000)), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn check_ends_within_two_seconds_if_the_server_does_not_answer() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = PgConnectOptions::new_without_pgpass()
        .host("127.0.0.1")
        .port(silent.local_addr().unwrap().port());
    let store = PostgresInbox::new(PgPoolOptions::new().connect_lazy_with(options));
    let start = Instant::now();
    let error = Inbox::new(store, "billing").unwrap().check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(start.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn purges_skip_locked_records_and_each_other() {
    let database = Database::new(5).await;
    let inbox = database.inbox().await;
    fill(&database, "billing", 2_000, 8).await;
    let mut tx = database.pool.begin().await.unwrap();
    let lock = "SELECT FROM inbox_events LIMIT 10 FOR UPDATE";
    sqlx::raw_sql(lock).execute(&mut *tx).await.unwrap();
    let purges: Vec<_> = (0..4)
        .map(|_| {
            let inbox = inbox.clone();
            tokio::spawn(async move { inbox.purge(7 * DAY).await })
        })
        .collect();
    let mut removed = 0;
    for purge in purges {
        removed += purge.await.unwrap().unwrap();
    }
    assert_eq!(removed, 1_990);
}

#[tokio::test]
async fn check_reports_unlogged_partitions_and_pending_messages() {
    let database = Database::new(1).await;
    let inbox = database.inbox_with(|builder| builder.hash_partitions(4)).await;
    for table in ["inbox_events_part_2", "inbox_pending"] {
        database.run(&format!("ALTER TABLE {table} SET UNLOGGED")).await;
        let health = inbox.store().check().await.unwrap();
        assert!(!health.is_healthy(), "{table}");
        database
            .run(health.findings()[0].remedy.strip_prefix("run ").unwrap())
            .await;
        assert!(inbox.store().check().await.unwrap().findings().is_empty());
    }
    let none = PostgresInbox::builder(database.pool.clone()).hash_partitions(0);
    assert_eq!(none.build().unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn records_of_a_partitioned_table_are_estimated_from_a_sample() {
    let database = Database::new(1).await;
    let inbox = database.inbox_with(|builder| builder.hash_partitions(2)).await;
    // Without the primary key, this is much faster. With the settings, only the sample counts as a sequential scan.
    let fill = "ALTER TABLE inbox_events DROP CONSTRAINT inbox_events_pkey; \
                SET enable_seqscan = off; SET jit = off; \
                INSERT INTO inbox_events SELECT lpad(n::text, 32, '0')::uuid, \
                now() - interval '1 year' + n * interval '1 second', 'billing' FROM generate_series(1, 600000) n";
    database.run(fill).await;
    let counts = inbox.store().count_records(inbox.group()).await.unwrap();
    assert!(
        counts.is_estimate && counts.total.abs_diff(600_000) < 90_000,
        "{counts:?}"
    );
    let sampled = "SELECT sum(seq_tup_read)::bigint FROM pg_stat_user_tables WHERE schemaname = current_schema";
    let sampled = database.statistic(sampled).await;
    assert!((1..200_000).contains(&sampled), "{sampled} rows");
}
