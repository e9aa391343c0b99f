//! Servers and connections that fail.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, ErrorKind, Inbox, Outcome, RetryPolicy};
use inbox_postgres::PostgresInbox;
use inbox_postgres::sqlx::PgPool;
use inbox_test_servers::{Postgres, postgres_url};
use inbox_test_support::eventually;

use crate::consumer::broker;
use crate::database::{Database, PoolOptions, id, write_effect};
use crate::support::driver::{Driver, for_each_driver};

/// The pool has a single connection. Stopping its server process has the same effect as a firewall that silently drops
/// its packets.
pub(crate) async fn connection_that_stops_answering_is_replaced<D: Driver>() {
    let server = Postgres::start();
    let database = Database::on(&server.url(), 1).await;
    database.inbox().await;
    let options = [
        format!("search_path={}", database.schema),
        "application_name=stops".into(),
    ];
    let store = PostgresInbox::new(D::connect(&server.url(), &options, 1).await.unwrap());
    let inbox = Inbox::new(store, "billing").unwrap();
    let find = "SELECT pid::bigint FROM pg_stat_activity WHERE application_name = 'stops'";
    let stopped = Cell::new(0);
    let impatient = inbox.clone().with_time_limit(Duration::from_millis(500));
    let outcome = impatient.process(id("a"), async |tx| {
        D::run(tx, "INSERT INTO effects VALUES ('a')").await?;
        stopped.set(database.number(find).await);
        signal("STOP", stopped.get());
        Ok::<_, BoxError>(())
    });
    let error = outcome.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    let next = inbox.process(id("b"), async |tx| D::run(tx, "INSERT INTO effects VALUES ('b')").await);
    assert_eq!(next.await.unwrap(), Outcome::Processed(()));
    signal("CONT", stopped.get());
}

#[tokio::test]
async fn connection_of_sqlx_that_stops_answering_is_replaced() {
    connection_that_stops_answering_is_replaced::<PgPool>().await;
}

async fn database_in_maintenance_is_unavailable<D: Driver>() {
    let database = Database::new(1).await;
    let name = &database.schema;
    database
        .run(&format!("CREATE DATABASE {name} TEMPLATE template0"))
        .await;
    let url = format!("{}/{name}", postgres_url().rsplit_once('/').unwrap().0);
    let inbox = Inbox::new(PostgresInbox::new(D::connect(&url, &[], 1).await.unwrap()), "billing").unwrap();
    inbox.setup().await.unwrap();
    let disconnect = format!("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = '{name}'");
    for (start, end) in [
        ("ALLOW_CONNECTIONS false", "ALLOW_CONNECTIONS true"),
        ("SET default_transaction_read_only = on", "RESET ALL"),
    ] {
        database.run(&format!("ALTER DATABASE {name} {start}")).await;
        eventually("all are disconnected", async || database.number(&disconnect).await == 0).await;
        // The first attempt may only find the broken connection.
        for _ in 0..2 {
            let error = inbox.probe().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{start}: {error}");
        }
        database.run(&format!("ALTER DATABASE {name} {end}")).await;
        eventually("the store is back", async || inbox.probe().await.is_ok()).await;
    }
}

for_each_driver!(database_in_maintenance_is_unavailable);

#[tokio::test]
async fn settings_that_the_server_rejects_end_startup() {
    let database = Database::new(1).await;
    database.inbox().await;
    for setting in [
        ("work_mem", "much"),
        ("missing", "1"),
        ("max_connections", "5"),
        ("a.", "1"),
    ] {
        let pool = PoolOptions::new().connect_lazy_with(database.options().options([setting]));
        let inbox = Inbox::new(PostgresInbox::new(pool), "billing").unwrap();
        // The consumer would wait forever for a retryable error.
        let error = inbox.probe().await.unwrap_err();
        assert!(!error.is_retryable(), "{error}");
        let run = Consumer::new(broker(1), inbox).run(async |tx, _| write_effect(tx, "a").await);
        let error = Box::pin(run).await.unwrap_err();
        assert!(error.to_string().contains("check `options`"), "{error}");
    }
}

/// `RAISE` imitates the errors of a damaged server.
#[tokio::test]
async fn handler_is_blamed_only_for_errors_of_its_own_statement() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await.with_retry(RetryPolicy::never());
    let raise = |code| format!("DO $$ BEGIN RAISE SQLSTATE '{code}'; END $$");
    let spill = "SET LOCAL work_mem = 64; SET LOCAL temp_file_limit = 0; SELECT FROM generate_series(1, 100000)";
    for (statement, kind) in [
        (spill.to_owned(), ErrorKind::Handler),
        ("SET LOCAL work_mem = much".to_owned(), ErrorKind::Handler),
        (raise("58P01"), ErrorKind::Unavailable),
        (raise("XX001"), ErrorKind::Unavailable),
        (raise("72000"), ErrorKind::Conflict),
    ] {
        let failed = inbox.process(id("a"), async |tx| <PgPool as Driver>::run(tx, &statement).await);
        let error = failed.await.unwrap_err();
        assert_eq!(error.kind(), kind, "{statement}: {error:#}");
    }
    assert_eq!(database.counts().await, (0, 0));
}

fn signal(name: &str, pid: i64) {
    let status = Command::new("kill")
        .args([format!("-{name}"), pid.to_string()])
        .status();
    assert!(status.unwrap().success());
}
