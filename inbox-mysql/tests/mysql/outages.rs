//! Servers that fail.

use std::time::Duration;

use inbox_core::{ErrorKind, Outcome, RetryPolicy, Transactions};
use inbox_mysql::sqlx;
use inbox_test_support::eventually;

use crate::database::{Database, Server, process, write_effect};
use crate::sql::id;

#[tokio::test]
async fn server_without_room_for_prepared_statements_is_unavailable() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await.with_retry(RetryPolicy::never());
    let observer = database.observer().await;
    observer.run("SET GLOBAL max_prepared_stmt_count = 0").await;
    let error = process(&inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    observer.run("SET GLOBAL max_prepared_stmt_count = DEFAULT").await;
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}

/// `KILL QUERY` can take effect when the server has already committed.
#[tokio::test]
async fn outcome_of_an_interrupted_commit_is_unknown() {
    let server = Server::start_without_binary_log();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await.with_retry(RetryPolicy::never());
    let observer = database.observer().await;
    let process = inbox.process(id("a"), async |tx| {
        write_effect(tx, "a").await?;
        observer.run("FLUSH TABLES WITH READ LOCK").await; // commits now wait
        Ok::<_, sqlx::Error>(())
    });
    let interrupt = async {
        // Without XA, a commit begins by deleting its witness.
        let commit = "SELECT COALESCE(MAX(id), 0) FROM information_schema.processlist
                      WHERE info REGEXP '^(XA COMMIT|DELETE)' AND state LIKE 'Waiting for %'";
        eventually("the commit waits", async || observer.number(commit).await > 0).await;
        let connection = observer.number(commit).await;
        observer.run(&format!("KILL QUERY {connection}")).await;
    };
    let (outcome, ()) = tokio::join!(process, interrupt);
    let error = outcome.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
}

/// On MariaDB, this is an XA transaction.
#[tokio::test]
async fn server_without_a_binary_log_ends_a_silent_transaction() {
    let inbox = Database::without_binary_log(2).await.inbox().await;
    let claim = Some((inbox.group(), id("a").into()));
    let (_silent, is_new) = inbox
        .store()
        .begin_limited(Duration::from_secs(1), claim)
        .await
        .unwrap();
    assert!(is_new);
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}
