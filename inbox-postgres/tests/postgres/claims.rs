//! Claims: round trips, savepoints, locks, and tables with triggers or additional constraints.

use std::time::Duration;

use inbox_core::{Claim, ErrorKind, Inbox, Outcome, Transactions, WaitPolicy};
use inbox_postgres::{PostgresInbox, sqlx};
use sqlx::{Row, raw_sql};

use crate::database::{Database, id, ids, pool, process, proxy};
use crate::sql::assert_claims_are_rejected;

#[tokio::test]
async fn new_messages_take_one_round_trip_and_duplicates_two() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    let pool = pool(options, 1).await;
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
    let mut tx = pool.begin().await.unwrap();
    // The first executions also prepare the statements.
    for _ in 0..2 {
        let _ = inbox.try_claim(&mut tx, id("first")).await.unwrap();
        let _ = inbox.try_claim_batch(&mut tx, &ids("first", 2)).await.unwrap();
    }
    proxy.round_trips();
    for expected in [1, 2] {
        let _ = inbox.try_claim(&mut tx, id("a")).await.unwrap();
        assert_eq!(proxy.round_trips(), expected);
        let _ = inbox.try_claim_batch(&mut tx, &ids("b", 100)).await.unwrap();
        assert_eq!(proxy.round_trips(), expected, "batch");
    }
    tx.commit().await.unwrap();

    let mut tx = inbox.store().begin().await.unwrap();
    let _ = inbox.try_claim(&mut tx, id("c")).await.unwrap();
    proxy.round_trips();
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(proxy.round_trips(), 1, "commit");
}

#[tokio::test]
async fn records_that_a_trigger_diverts_are_errors_and_not_duplicates() {
    let divert = "CREATE FUNCTION divert() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
                  CREATE TRIGGER divert BEFORE INSERT ON inbox_events FOR EACH ROW EXECUTE FUNCTION divert()";
    assert_claims_are_rejected(divert, "triggers").await;
}

#[tokio::test]
async fn claims_without_waiting_return_in_flight_and_restore_the_lock_timeout() {
    let database = Database::new(3).await;
    for wait in [WaitPolicy::DontWait, WaitPolicy::AtMost(Duration::from_millis(20))] {
        let inbox = database.inbox_with(|builder| builder.wait(wait)).await;
        let mut other = database.pool.begin().await.unwrap();
        let batch = ids("b", 10);
        assert!(inbox.try_claim(&mut other, batch[3]).await.unwrap().is_new());
        let mut tx = database.pool.begin().await.unwrap();
        raw_sql("SET LOCAL lock_timeout = '7s'")
            .execute(&mut *tx)
            .await
            .unwrap();
        assert!(inbox.try_claim(&mut tx, batch[3]).await.unwrap().is_in_flight());
        assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
        let claims = inbox.try_claim_batch(&mut tx, &batch).await.unwrap();
        let in_flight = |claim: &inbox_core::Result<Claim>| claim.as_ref().unwrap().is_in_flight();
        assert_eq!(claims.iter().position(in_flight), Some(3), "{claims:?}");
        assert_eq!(
            claims.iter().filter(|claim| claim.as_ref().unwrap().is_new()).count(),
            9
        );
        let timeout: String = raw_sql("SHOW lock_timeout").fetch_one(&mut *tx).await.unwrap().get(0);
        assert_eq!(timeout, "7s");
    }
}

#[tokio::test]
async fn claims_wait_for_locks_only_for_a_limited_time() {
    let database = Database::new(3).await;
    let inbox = database
        .inbox_with(|builder| builder.longest_wait(Duration::from_millis(50)))
        .await;
    for lock in [
        "INSERT INTO inbox_events VALUES ($id, now(), 'billing')",
        "LOCK TABLE inbox_events",
    ] {
        let mut other = database.pool.begin().await.unwrap();
        let lock = lock.replace("$id", &format!("'{}'", id("a")));
        raw_sql(sqlx::AssertSqlSafe(lock)).execute(&mut *other).await.unwrap();
        let mut tx = inbox.store().begin().await.unwrap();
        let error = inbox.try_claim(&mut tx, id("a")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_uses_a_small_fixed_set_of_statements() {
    let mut server = inbox_test_servers::Postgres::start();
    let database = Database::on(&server.url(), 1).await;
    database
        .run("ALTER SYSTEM SET shared_preload_libraries = 'pg_stat_statements'")
        .await;
    tokio::task::block_in_place(|| {
        server.stop(inbox_test_servers::Stop::Fast);
        server.start_again();
    });
    let database = Database::on(&server.url(), 1).await;
    database.run("CREATE EXTENSION pg_stat_statements").await;
    let inbox = database.inbox().await;
    database.run("SELECT pg_stat_statements_reset()").await;
    for number in 0..500 {
        let name = format!("{}", number / 2);
        let _ = process(&inbox, &name).await.unwrap();
        let handler = async |_tx: &mut _, _new: &[&_]| Ok::<_, sqlx::Error>(());
        let outcomes = inbox
            .process_batch(&ids(&name, 1 + number % 7), |delivery| *delivery, handler)
            .await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    let statements = database.number("SELECT count(*) FROM pg_stat_statements").await;
    assert!(statements <= 20, "{statements}");
}

#[tokio::test]
async fn claims_can_wait_without_a_limit() {
    let database = Database::new(1).await;
    let inbox = database.inbox_with(|builder| builder.longest_wait(Duration::MAX)).await;
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}
