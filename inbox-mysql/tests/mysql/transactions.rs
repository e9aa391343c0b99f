//! Begin, commit and rollback, and handlers that interfere with them.

use std::sync::atomic::{AtomicU32, Ordering};

use inbox_core::{Delivery, ErrorKind, Outcome, Transactions};
use inbox_mysql::{MySqlTx, sqlx};
use inbox_test_support::eventually;
use sqlx::{Acquire, AssertSqlSafe, MySqlConnection, raw_sql};

use crate::database::{Database, id, process, write_effect};
use crate::sql::lease;

#[tokio::test]
async fn handler_that_ends_the_transaction_is_reported() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    for (number, sql) in [
        "COMMIT",
        "ROLLBACK",
        "COMMIT; BEGIN",
        "ROLLBACK; BEGIN; INSERT INTO effects VALUES ('lost')",
        "COMMIT AND CHAIN",
        "CREATE TABLE IF NOT EXISTS others (id INT)",
        "TRUNCATE effects",
    ]
    .into_iter()
    .enumerate()
    {
        for fails in [false, true] {
            let outcome = inbox.process(id(format!("{number} {fails}")), async |tx| {
                raw_sql(AssertSqlSafe(sql)).execute(&mut **tx).await?;
                if fails { Err(sqlx::Error::RowNotFound) } else { Ok(()) }
            });
            let error = outcome.await.unwrap_err();
            // A failed handler that has only rolled back has stored nothing. MySQL cannot tell that.
            let is_harmless = fails && sql.starts_with("ROLLBACK") && database.is_mariadb().await;
            let kinds = [ErrorKind::TransactionEnded, ErrorKind::Handler];
            assert_eq!(error.kind(), kinds[usize::from(is_harmless)], "{sql}, {fails}: {error}");
        }
    }
    assert_eq!(database.counts().await.1, 0);
    assert_eq!(process(&inbox, "next").await.unwrap(), Outcome::Processed(()));
}

/// Updates the rows 1 and 2 in opposite orders, until both transactions hold a lock.
async fn update_both(tx: &mut MySqlConnection, first: i32, locks: &AtomicU32) -> sqlx::Result<()> {
    for (id, wait) in [(first, true), (3 - first, false)] {
        let update = sqlx::query("UPDATE accounts SET cents = cents + 1 WHERE id = ?").bind(id);
        update.execute(&mut *tx).await?;
        if wait {
            locks.fetch_add(1, Ordering::SeqCst);
            eventually("both hold a lock", async || locks.load(Ordering::SeqCst) >= 2).await;
        }
    }
    Ok(())
}

const ACCOUNTS: &str = "\
CREATE TABLE accounts (id INT PRIMARY KEY, cents INT); INSERT INTO accounts VALUES (1, 0), (2, 0)";

#[tokio::test]
async fn deadlocks_of_handlers_are_retried_and_never_ignored() {
    for database in Database::both(3).await {
        let inbox = database.inbox().await;
        database.run(ACCOUNTS).await;
        let locks = AtomicU32::new(0);
        let transfer = async |name: &str, first| {
            inbox
                .process(id(name), async |tx| update_both(tx, first, &locks).await)
                .await
        };
        let (one, other) = tokio::join!(transfer("a", 1), transfer("b", 2));
        assert_eq!(
            (one.unwrap(), other.unwrap()),
            (Outcome::Processed(()), Outcome::Processed(()))
        );
        assert_eq!(database.number("SELECT SUM(cents) FROM accounts").await, 4);

        // The server has rolled back the claim, but accepts further statements.
        let locks = AtomicU32::new(0);
        let ignore = async |name: &str, first| {
            let ignoring = async |tx: &mut MySqlTx| {
                let _ = update_both(tx, first, &locks).await;
                write_effect(tx, name).await
            };
            inbox.process(id(name), ignoring).await
        };
        let (one, other) = tokio::join!(ignore("c", 1), ignore("d", 2));
        let failed: Vec<_> = [one, other].into_iter().filter_map(Result::err).collect();
        assert_eq!(failed.len(), 1, "{failed:?}");
        assert_eq!(failed[0].kind(), ErrorKind::TransactionEnded, "{failed:?}");
        assert_eq!(database.counts().await, (3, 1));
    }
}

/// After a deadlock, the savepoint no longer exists, and sqlx gets an error when it rolls back to it.
#[tokio::test]
async fn deadlocks_inside_savepoints_are_retried() {
    for database in Database::both(3).await {
        let inbox = database.inbox().await;
        database.run(ACCOUNTS).await;
        for (round, rolls_back) in [false, true].into_iter().enumerate() {
            let locks = AtomicU32::new(0);
            let transfer = async |delivery: Delivery, first| {
                let in_savepoint = async |tx: &mut MySqlTx| {
                    let mut savepoint = tx.begin().await?;
                    let updated = update_both(&mut savepoint, first, &locks).await;
                    if rolls_back && updated.is_err() {
                        savepoint.rollback().await?;
                        return updated;
                    }
                    updated?;
                    savepoint.commit().await
                };
                inbox.process(delivery, in_savepoint).await
            };
            let (new, retried) = (id(format!("new {round}")), id(format!("retried {round}")));
            let lease = lease(&inbox, retried).await;
            let retried = Delivery::new(retried).with_lease(lease);
            let (one, other) = tokio::join!(transfer(new.into(), 1), transfer(retried, 2));
            assert_eq!(
                (one.unwrap(), other.unwrap()),
                (Outcome::Processed(()), Outcome::Processed(()))
            );
        }
        assert_eq!(database.number("SELECT SUM(cents) FROM accounts").await, 8);
    }
}

/// The pool has a single connection, so each message needs the one that the previous message used.
#[tokio::test]
async fn connections_in_an_unknown_state_are_replaced() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let connection = async || database.number("SELECT CONNECTION_ID()").await;

    let first = connection().await;
    let failed = inbox.process(id("a"), async |_tx| Err::<(), _>(sqlx::Error::RowNotFound));
    assert_eq!(failed.await.unwrap_err().kind(), ErrorKind::Handler);
    assert_eq!(connection().await, first, "an ordinary failure keeps the connection");

    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    drop(tx);
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert_ne!(connection().await, first, "a dropped transaction closes its connection");

    // Simulates a failover: this connection still leads to the old primary, which is read-only. New connections are
    // writable.
    database.run("SET SESSION TRANSACTION READ ONLY").await;
    let before = connection().await;
    assert_eq!(process(&inbox, "b").await.unwrap(), Outcome::Processed(()));
    assert_ne!(connection().await, before);
}

#[tokio::test]
async fn handlers_read_what_is_committed_and_connections_get_their_settings_back() {
    let database = Database::new(1).await;
    let (inbox, observer) = (database.inbox().await, database.observer().await);
    let outcome = inbox.process(id("a"), async |tx| {
        raw_sql("SELECT * FROM effects").execute(&mut **tx).await?;
        observer.run("INSERT INTO effects VALUES ('later')").await;
        raw_sql("SELECT * FROM effects").fetch_all(&mut **tx).await
    });
    assert_eq!(outcome.await.unwrap().map(|rows| rows.len()), Outcome::Processed(1));
    assert_eq!(database.number("SELECT @@autocommit").await, 1);
    assert_eq!(database.number("SELECT RELEASE_ALL_LOCKS()").await, 0);
}
