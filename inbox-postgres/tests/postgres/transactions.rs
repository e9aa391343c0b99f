//! Begin, commit and rollback, and handlers that interfere with them.

use inbox_core::{ErrorKind, Outcome, Transactions};
use inbox_postgres::sqlx;
use sqlx::{AssertSqlSafe, raw_sql};

use crate::database::{Database, id, ids, process, write_effect};

#[tokio::test]
async fn ignored_sql_error_fails_the_commit() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let outcome = inbox.process(id("a"), async |tx| {
        write_effect(tx, "a").await?;
        let _ = raw_sql("SELECT 1 / 0").execute(&mut **tx).await;
        Ok::<_, sqlx::Error>(())
    });
    let error = outcome.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TransactionEnded, "{error}");
    assert_eq!(database.counts().await, (0, 0));
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}

#[tokio::test]
async fn handler_that_ends_the_transaction_is_reported() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    for sql in [
        "CLOSE ALL; COMMIT",
        "ROLLBACK",
        "CLOSE ALL; COMMIT; BEGIN",
        "ROLLBACK; BEGIN; INSERT INTO effects VALUES ('lost')",
        "CLOSE ALL; COMMIT AND CHAIN",
    ] {
        for fails in [false, true] {
            let outcome = inbox.process(id(format!("{sql} {fails}")), async |tx| {
                raw_sql(AssertSqlSafe(sql)).execute(&mut **tx).await?;
                if fails { Err(sqlx::Error::RowNotFound) } else { Ok(()) }
            });
            let error = outcome.await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TransactionEnded, "{sql}, {fails}: {error}");
        }
    }
    assert_eq!(database.counts().await.1, 0);
    assert_eq!(process(&inbox, "next").await.unwrap(), Outcome::Processed(()));
}

#[tokio::test]
async fn violated_deferred_constraint_is_a_handler_error() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database.run("CREATE TABLE customers (id int PRIMARY KEY)").await;
    database
        .run("CREATE TABLE orders (customer int REFERENCES customers DEFERRABLE INITIALLY DEFERRED)")
        .await;
    let batch = ids("m", 4);
    let outcomes = inbox.process_batch(
        &batch,
        |delivery| *delivery,
        async |tx, new| {
            for delivery in new {
                if delivery.id() == batch[2].id() {
                    raw_sql("INSERT INTO orders VALUES (1)").execute(&mut **tx).await?;
                }
            }
            Ok::<_, sqlx::Error>(())
        },
    );
    let outcomes = outcomes.await;
    let failed: Vec<usize> = (0..4).filter(|&index| outcomes[index].is_err()).collect();
    assert_eq!(failed, [2], "{outcomes:?}");
    assert_eq!(outcomes[2].as_ref().unwrap_err().kind(), ErrorKind::Handler);
}

#[tokio::test]
async fn handler_may_change_role_and_search_path() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let role = format!("tenant_{}", database.schema);
    database.run(&format!("CREATE ROLE {role}")).await;
    let outcome = inbox.process(id("a"), async |tx| {
        let sql = format!("SET LOCAL ROLE {role}; SET LOCAL search_path = pg_catalog");
        raw_sql(AssertSqlSafe(sql)).execute(&mut **tx).await.map(drop)
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 0));
    database.run(&format!("DROP ROLE {role}")).await;
}

/// The pool has a single connection, so each message needs the one that the previous message used.
#[tokio::test]
async fn connections_in_an_unknown_state_are_replaced() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let connection = async || database.number("SELECT pg_backend_pid()::bigint").await;

    let first = connection().await;
    let failed = inbox.process(id("a"), async |_tx| Err::<(), _>(sqlx::Error::RowNotFound));
    assert_eq!(failed.await.unwrap_err().kind(), ErrorKind::Handler);
    assert_eq!(connection().await, first, "an ordinary failure keeps the connection");

    let failed = inbox.process(id("a"), async |tx| {
        let mut copy = tx.copy_in_raw("COPY effects FROM STDIN").await?;
        copy.send(&b"half a li"[..]).await?;
        Err::<(), _>(sqlx::Error::RowNotFound)
    });
    failed.await.unwrap_err();
    assert_eq!(
        process(&inbox, "a").await.unwrap(),
        Outcome::Processed(()),
        "after a COPY was given up"
    );

    // Simulates a failover: this connection still leads to the old primary, which is read-only. New connections are
    // writable.
    database.run("SET default_transaction_read_only = on").await;
    let before = connection().await;
    assert_eq!(process(&inbox, "b").await.unwrap(), Outcome::Processed(()));
    assert_ne!(connection().await, before);
}

#[tokio::test]
async fn dropped_transaction_frees_its_connection_and_its_claims() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    drop(tx);
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}
