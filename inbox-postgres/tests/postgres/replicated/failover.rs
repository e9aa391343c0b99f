//! Nothing is acknowledged that the standby does not have.

use std::time::Duration;

use inbox_core::{Answer, BoxError, ErrorKind, Inbox, MessageId, Pending, Result, RetryPolicy, Transactions, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::{PgBouncer, ReplicatedPostgres};
use inbox_test_support::Wait;
use sqlx::{PgPool, raw_sql};

use crate::support::driver::{Driver, Sqlx, for_each_driver};

pub(super) const WAIT: Wait = Wait::seconds(60).every_millis(20);

/// A role with `pg_read_all_stats`, and one without.
pub(super) const ROLES: [&str; 2] = ["observant", "plain"];

pub(super) async fn start() -> ReplicatedPostgres {
    let servers = ReplicatedPostgres::start();
    let pool = PgPool::connect(&servers.url()).await.unwrap();
    PostgresInbox::new(pool.clone()).setup().await.unwrap();
    let create = "CREATE TABLE effects (); CREATE ROLE plain LOGIN; \
                  CREATE ROLE observant LOGIN IN ROLE pg_read_all_stats; \
                  GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO plain, observant";
    raw_sql(create).execute(&pool).await.unwrap();
    servers
}

pub(super) async fn connect<D: Driver>(url: &str, role: &str) -> Inbox<PostgresInbox<D>> {
    let pool = D::connect(&url.replace("postgres@", &format!("{role}@")), &[], 8).await;
    let store = PostgresInbox::builder(pool.unwrap()).prepared_statements(false);
    Inbox::new(store.build().unwrap(), "billing")
        .unwrap()
        .with_retry(RetryPolicy::never())
}

pub(super) fn id() -> MessageId {
    MessageId::new("order-17").unwrap()
}

async fn process<D: Driver>(inbox: &Inbox<PostgresInbox<D>>) -> Result<Answer> {
    let answer = inbox.process_with_answer(id(), async |tx| {
        D::run(tx, "INSERT INTO effects DEFAULT VALUES").await?;
        Ok::<_, BoxError>("accepted")
    });
    answer.await
}

async fn effects(servers: &ReplicatedPostgres) -> i64 {
    let pool = PgPool::connect(&servers.url()).await.unwrap();
    sqlx::query_scalar("SELECT count(*) FROM effects")
        .fetch_one(&pool)
        .await
        .unwrap()
}

async fn assert_no_duplicate_is_reported(inbox: &Inbox<PostgresInbox>) {
    let batch = [id().into(), MessageId::new("other").unwrap().into()];
    let results = tokio::join!(
        async { inbox.process(id(), async |_| Ok::<_, BoxError>(())).await.map(drop) },
        async {
            inbox
                .try_claim_batch(&mut inbox.store().begin().await?, &batch)
                .await
                .map(drop)
        },
        async {
            inbox
                .try_claim(&mut inbox.store().pool().begin().await.unwrap(), id())
                .await
                .map(drop)
        },
        async {
            inbox
                .store()
                .acquire(&inbox.key(id()), Duration::from_mins(1))
                .await
                .map(drop)
        },
        async { inbox.find_answer(id()).await.map(drop) },
        inbox.probe(),
    );
    let results = <[Result<()>; 6]>::from(results).map(|result| result.map_err(|error| error.is_retryable()));
    assert_eq!(results, [Err(true); 6]);
}

#[tokio::test]
async fn record_that_only_the_restarted_primary_has_is_no_duplicate() {
    let mut servers = start().await;
    let inbox = connect::<Sqlx>(&servers.url(), "observant").await;
    servers.stop_standby();
    let crash = async {
        WAIT.until("a commit waits", || servers.waiting_commits() > 0).await;
        servers.restart_primary();
    };
    assert_eq!(
        tokio::join!(process(&inbox), crash).0.unwrap_err().kind(),
        ErrorKind::OutcomeUnknown
    );
    assert_eq!(effects(&servers).await, 1);
    for role in ROLES {
        let inbox = connect::<Sqlx>(&servers.url(), role).await;
        Box::pin(assert_no_duplicate_is_reported(&inbox)).await;
        let health = inbox.store().check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("too few"),
            "{health}"
        );
    }
    assert!(
        servers.waiting_commits() <= 1,
        "abandoned waits must not use up the server's connections"
    );

    servers.fail_over();
    assert_eq!(effects(&servers).await, 0);
    assert!(matches!(process(&inbox).await.unwrap(), Answer::New(_)));
    servers.fail_over();
    assert!(matches!(process(&inbox).await.unwrap(), Answer::Repeated(_)));
    assert_eq!(effects(&servers).await, 1);
}

async fn cancel_the_wait_of_a_commit<D: Driver>(servers: &mut ReplicatedPostgres, url: &str) {
    let inbox = connect::<D>(url, "observant").await;
    servers.stop_standby();
    let cancel = WAIT.until("a commit waits", || servers.cancel_waiting_commits() > 0);
    let error = tokio::join!(process(&inbox), cancel).0.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    assert!(error.to_string().contains("standbys"), "{error}");
    servers.start_standby();
    for role in ROLES {
        let inbox = connect::<D>(url, role).await;
        assert!(matches!(process(&inbox).await.unwrap(), Answer::Repeated(_)));
        assert!(inbox.store().forget(&inbox.key(id())).await.unwrap());
        assert!(matches!(process(&inbox).await.unwrap(), Answer::New(_)));
    }
}

async fn commit_whose_wait_is_cancelled_is_not_acknowledged<D: Driver>() {
    let mut servers = start().await;
    let url = servers.url();
    Box::pin(cancel_the_wait_of_a_commit::<D>(&mut servers, &url)).await;
}

for_each_driver!(commit_whose_wait_is_cancelled_is_not_acknowledged);

#[tokio::test]
async fn commits_are_confirmed_through_pgbouncer() {
    let mut servers = start().await;
    let pooler = PgBouncer::before("127.0.0.1", servers.port(), 2, None);
    Box::pin(cancel_the_wait_of_a_commit::<Sqlx>(&mut servers, &pooler.url())).await;
}

#[tokio::test]
async fn role_that_cannot_see_the_standby_waits_again_after_a_cancelled_wait() {
    let mut servers = start().await;
    let inbox = connect::<Sqlx>(&servers.url(), "plain").await;
    servers.stop_standby();
    let operator = async {
        WAIT.until("a commit waits", || servers.cancel_waiting_commits() > 0)
            .await;
        while effects(&servers).await == 0 {}
        WAIT.until("a commit waits", || servers.waiting_commits() > 0).await;
        servers.restart_primary();
    };
    assert_eq!(
        tokio::join!(process(&inbox), operator).0.unwrap_err().kind(),
        ErrorKind::OutcomeUnknown
    );
}

#[tokio::test]
async fn check_reports_settings_with_which_a_failover_loses_commits() {
    let servers = start().await;
    let check = async |url: String, setting: &str| {
        let store = PostgresInbox::new(<Sqlx as Driver>::connect(&url, &[setting.into()], 1).await.unwrap());
        store.check().await.unwrap().to_string()
    };
    for (url, setting, expected) in [
        (servers.url(), "role=observant", "healthy"),
        (servers.url(), "role=plain", "grant pg_read_all_stats"),
        (servers.url(), "synchronous_commit=local", "do not wait"),
        (servers.url(), "synchronous_commit=remote_write", "remote_write"),
        (servers.standby_url(), "synchronous_commit=on", "fault"),
    ] {
        let health = check(url, setting).await;
        assert!(health.contains(expected), "{setting}: {health}");
    }
    let standby = connect::<Sqlx>(&servers.standby_url(), "postgres").await;
    assert_eq!(
        standby.store().ready().await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );

    let pool = PgPool::connect(&servers.url()).await.unwrap();
    for (names, expected) in [
        ("ANY 2 (*)", "too few"),
        ("FIRST 1 (*)", "pg_read_all_stats"),
        ("", "do not wait"),
    ] {
        for sql in [
            &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"),
            "SELECT pg_reload_conf()",
        ] {
            raw_sql(sqlx::AssertSqlSafe(sql)).execute(&pool).await.unwrap();
        }
        let show = || sqlx::query_scalar::<_, String>("SHOW synchronous_standby_names");
        while show().fetch_one(&pool).await.unwrap() != names {}
        let health = check(servers.url(), "role=plain").await;
        assert!(health.lines().last().unwrap().contains(expected), "{names}: {health}");
    }
}

#[tokio::test]
async fn commit_that_the_role_may_not_confirm_is_no_rejection() {
    let servers = start().await;
    let operator = PgPool::connect(&servers.url()).await.unwrap();
    let inbox = connect::<Sqlx>(&servers.url(), "plain").await;
    // The function's parameters depend on the server's version.
    let emit = "SELECT 'EXECUTE ON FUNCTION ' || string_agg(oid::regprocedure::text, ', ') FROM pg_proc \
                WHERE proname = 'pg_logical_emit_message'";
    let emit: String = sqlx::query_scalar(emit).fetch_one(&operator).await.unwrap();
    for privilege in ["USAGE ON LANGUAGE plpgsql", &emit] {
        let run = async |sql: String| raw_sql(sqlx::AssertSqlSafe(sql)).execute(&operator).await.unwrap();
        run(format!("REVOKE {privilege} FROM PUBLIC")).await;
        let error = process(&inbox).await.unwrap_err();
        assert_eq!(effects(&servers).await, 1);
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert!(error.to_string().contains("permission denied"), "{error}");
        assert!(!inbox.store().check().await.unwrap().is_healthy(), "{privilege}");
        assert_eq!(inbox.probe().await.unwrap_err().kind(), ErrorKind::Denied);
        run(format!("GRANT {privilege} TO PUBLIC; TRUNCATE effects, inbox_events")).await;
    }
}
