//! What the store reports if a transaction has ended before its commit or rollback.

use std::sync::atomic::{AtomicU32, Ordering};

use inbox_core::{Delivery, EarlyEnd, ErrorKind, Inbox, Outcome, Transactions, Upkeep};
use inbox_mysql::{MySqlInbox, MySqlTx, sqlx};
use inbox_test_support::OneMessage;
use sqlx::raw_sql;

use crate::database::{Database, id, ids, process, write_effect};
use crate::messages::work;
use crate::sql::lease;

pub(crate) async fn with_accounts(database: Database) -> (Database, Inbox<MySqlInbox>) {
    let rows: Vec<String> = (1..100).map(|id| format!("({id}, 0)")).collect();
    database
        .run("CREATE TABLE accounts (id INT PRIMARY KEY, cents INT)")
        .await;
    database
        .run(&format!("INSERT INTO accounts VALUES {}", rows.join(", ")))
        .await;
    let inbox = database.inbox().await;
    (database, inbox)
}

/// Returns the end of a transaction whose handler has rolled back, and has committed nothing. MySQL cannot tell that.
pub(crate) async fn after_rollback(database: &Database) -> Option<EarlyEnd> {
    let knows = database.is_mariadb().await;
    Some(if knows {
        EarlyEnd::RolledBack
    } else {
        EarlyEnd::PartlyRolledBack
    })
}

/// The server rolls back `tx`, because it has changed fewer rows than the other transaction.
pub(crate) async fn lose_deadlock(database: &Database, tx: &mut MySqlTx) -> sqlx::Error {
    const FIRST: &str = "UPDATE accounts SET cents = cents + 1 WHERE id = 1";
    const OTHERS: &str = "UPDATE accounts SET cents = cents + 1 WHERE id > 10";
    let mut winner = database.pool.begin().await.unwrap();
    raw_sql(OTHERS).execute(&mut *winner).await.unwrap();
    raw_sql(FIRST).execute(&mut **tx).await.unwrap();
    let (won, lost) = tokio::join!(raw_sql(FIRST).execute(&mut *winner), raw_sql(OTHERS).execute(&mut **tx));
    won.unwrap();
    winner.rollback().await.unwrap();
    lost.unwrap_err()
}

#[tokio::test]
async fn message_that_another_consumer_processes_after_a_deadlock_is_a_duplicate() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    let outcome = inbox.process(id("a"), async |tx| {
        write_effect(tx, "a").await?;
        let deadlock = lose_deadlock(&database, tx).await;
        assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
        Err::<(), _>(deadlock)
    });
    let outcome = Box::pin(outcome).await;
    assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{outcome:?}");
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn retry_that_another_consumer_processes_after_a_deadlock_is_a_duplicate() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    let token = lease(&inbox, id("a")).await;
    let outcome = inbox.process(Delivery::new(id("a")).with_lease(token), async |tx| {
        let deadlock = lose_deadlock(&database, tx).await;
        assert!(inbox.store().release(&inbox.key(id("a")), token).await.unwrap());
        assert_eq!(work(&inbox, 1, 1).await.len(), 1);
        Err::<(), _>(deadlock)
    });
    let outcome = Box::pin(outcome).await;
    assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{outcome:?}");
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn record_that_another_consumer_wrote_in_the_same_microsecond_is_no_proof() {
    let database = Database::new(1).await;
    let other = database.observer().await;
    let (ours, theirs) = (database.inbox().await, other.inbox().await);
    database.run("SET timestamp = 1800000000").await;
    other.run("SET timestamp = 1800000000").await;
    let outcome = ours.process(id("a"), async |tx| {
        raw_sql("ROLLBACK").execute(&mut **tx).await.unwrap();
        Box::pin(process(&theirs, "a")).await
    });
    assert_eq!(outcome.await.unwrap_err().early_end(), after_rollback(&database).await);
}

#[tokio::test]
async fn early_commits_say_whether_later_changes_are_undone() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let store = inbox.store();
    for sql in [
        "COMMIT",
        "COMMIT; SELECT * FROM missing",
        "CREATE TABLE IF NOT EXISTS others (id INT)",
        "COMMIT; INSERT INTO effects VALUES ('later')",
        "COMMIT; INSERT INTO effects VALUES ('later'); ROLLBACK",
        "LOCK TABLES effects WRITE; INSERT INTO effects VALUES ('later')",
    ] {
        for (settles, commits) in [(false, false), (false, true), (true, false), (true, true)] {
            let name = format!("{sql}, settles: {settles}, commits: {commits}");
            let token = lease(&inbox, id(&name)).await;
            let mut tx = store.begin().await.unwrap();
            if settles {
                store.settle(&mut tx, &inbox.key(id(&name)), token).await.unwrap();
            } else {
                let _ = inbox.try_claim_batch(&mut tx, &ids(&name, 6)).await.unwrap();
            }
            let _ = raw_sql(sql).execute(&mut *tx).await;
            let end = if commits { store.commit(tx) } else { store.rollback(tx) };
            // Only for a batch does the store know that nothing was rolled back since.
            let is_undone = settles || sql.contains("ROLLBACK");
            let expected = if is_undone {
                EarlyEnd::PartlyCommitted
            } else {
                EarlyEnd::Committed
            };
            assert_eq!(end.await.unwrap_err().early_end(), Some(expected), "{name}");
        }
    }
    assert_eq!(database.counts().await.1, 4);
    let witnesses = "SELECT COUNT(*) FROM inbox_events WHERE consumer_group = 'inbox.internal'";
    // Those of batches stay, except for the five that are known to be complete.
    assert_eq!(database.number(witnesses).await, 7);
}

#[tokio::test]
async fn commit_after_a_rollback_may_have_effects() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    for (has_deadlock, fails) in [(false, false), (false, true), (true, false), (true, true)] {
        let outcome = inbox.process(id("a"), async |tx| {
            if has_deadlock {
                lose_deadlock(&database, tx).await;
            } else {
                raw_sql("ROLLBACK").execute(&mut **tx).await?;
            }
            write_effect(tx, "a").await?;
            raw_sql("COMMIT").execute(&mut **tx).await?;
            if fails { Err(sqlx::Error::RowNotFound) } else { Ok(()) }
        });
        let error = Box::pin(outcome).await.unwrap_err();
        assert_eq!(error.early_end(), Some(EarlyEnd::PartlyRolledBack), "{error}");
        assert!(error.may_have_effects(), "{error}");
    }
    assert_eq!(database.counts().await, (0, 4));
}

#[tokio::test]
async fn own_records_that_are_not_committed_are_no_proof() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let outcome = inbox.process(id("a"), async |tx| {
        raw_sql("RELEASE SAVEPOINT inbox").execute(&mut **tx).await
    });
    assert_eq!(outcome.await.unwrap_err().early_end(), after_rollback(&database).await);
    assert_eq!(database.counts().await, (0, 0));
}

#[tokio::test]
async fn deadlock_after_an_early_commit_has_undone_later_changes() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    let outcome = inbox.process(id("a"), async |tx| {
        raw_sql("COMMIT").execute(&mut **tx).await?;
        Err::<(), _>(lose_deadlock(&database, tx).await)
    });
    assert_eq!(outcome.await.unwrap_err().early_end(), Some(EarlyEnd::PartlyCommitted));
}

#[tokio::test]
async fn missing_procedures_functions_and_savepoints_are_not_conflicts() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    for sql in ["CALL missing()", "SELECT missing()", "ROLLBACK TO missing"] {
        let runs = AtomicU32::new(0);
        let outcome = inbox.process(id(sql), async |tx| {
            runs.fetch_add(1, Ordering::SeqCst);
            raw_sql(sql).execute(&mut **tx).await
        });
        assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Handler, "{sql}");
        assert_eq!(runs.into_inner(), 1, "{sql}");
    }
}

/// An older program can write any time to its record.
#[tokio::test]
async fn identical_record_of_an_older_program_is_no_proof() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let outcome = inbox.process(id("a"), async |tx| {
        let own = "SELECT event_id, CAST(processed_at AS CHAR) FROM inbox_events WHERE consumer_group = 'billing'";
        let (id, time): (Vec<u8>, String) = sqlx::query_as(own).fetch_one(&mut **tx).await?;
        raw_sql("ROLLBACK").execute(&mut **tx).await?;
        let copy = "INSERT INTO inbox_events (event_id, consumer_group, processed_at) VALUES (?, 'billing', ?)";
        sqlx::query(copy).bind(id).bind(time).execute(&database.pool).await
    });
    assert_eq!(outcome.await.unwrap_err().early_end(), after_rollback(&database).await);
}

#[tokio::test]
async fn ignored_deadlock_after_an_early_commit_of_a_batch_is_noticed() {
    let (database, inbox) = with_accounts(Database::new(3).await).await;
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.try_claim_batch(&mut tx, &ids("a", 2)).await.unwrap();
    raw_sql("COMMIT").execute(&mut *tx).await.unwrap();
    lose_deadlock(&database, &mut tx).await;
    write_effect(&mut tx, "later").await.unwrap();
    let error = inbox.store().commit(tx).await.unwrap_err();
    assert_eq!(error.early_end(), Some(EarlyEnd::PartlyCommitted));
}

#[tokio::test]
async fn server_refuses_early_ends_or_check_says_that_it_cannot() {
    for database in Database::both(2).await {
        let inbox = database.inbox().await;
        let refuses = database
            .number("SELECT @@version LIKE '%MariaDB%' AND NOT @@log_bin")
            .await
            == 1;
        let notes = inbox.store().check().await.unwrap().notes().join("\n");
        assert_eq!(notes.contains("cannot reject"), !refuses);
        for sql in [
            "COMMIT",
            "BEGIN",
            "CREATE TABLE others (id INT)",
            "SET autocommit = 1",
            "ROLLBACK",
        ] {
            let outcome = inbox.process(id(sql), async |tx| {
                write_effect(tx, sql).await?;
                raw_sql(sql).execute(&mut **tx).await
            });
            assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::TransactionEnded, "{sql}");
        }
        // Each record has its witness.
        assert_eq!(database.counts().await, if refuses { (0, 0) } else { (8, 4) });
    }
}

/// With a binary log, a crash would leave XA transactions prepared.
#[tokio::test]
async fn store_stops_using_xa_when_its_server_gets_a_binary_log() {
    let (before, after) = (Database::without_binary_log(1).await, Database::new(1).await);
    let inbox = before.inbox().await;
    after
        .run(&format!(
            "CREATE DATABASE {0}; USE {0}; {1}",
            before.name,
            inbox.store().setup_sql()
        ))
        .await;
    before.pool.set_connect_options(after.options().database(&before.name));
    before.pool.acquire().await.unwrap().close().await.unwrap();
    let outcome = inbox
        .process(id("a"), async |tx| raw_sql("COMMIT").execute(&mut **tx).await)
        .await;
    assert_eq!(outcome.unwrap_err().early_end(), Some(EarlyEnd::PartlyCommitted));
}
