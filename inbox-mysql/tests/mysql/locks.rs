//! A lock does not mean that its holder will do the work. So of two operators, or of two purges, one must still win.

use inbox_core::{PendingState, Purge, Upkeep};
use inbox_mysql::sqlx::raw_sql;
use inbox_test_support::eventually;

use crate::database::{Database, id, process};
use crate::messages::{HOUR, park, waiting};

/// Returns whether another connection is running a statement that matches the pattern.
async fn is_running(database: &Database, pattern: &str) -> bool {
    let count = format!(
        "SELECT COUNT(*) FROM information_schema.processlist \
         WHERE db = DATABASE() AND id <> CONNECTION_ID() AND info LIKE '{pattern}'"
    );
    database.number(&count).await > 0
}

#[tokio::test]
async fn discard_waits_for_a_lock_whose_holder_changes_nothing() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    park(&inbox, &[waiting("a", "key")], HOUR).await;
    let mut rival = database.pool.begin().await.unwrap();
    let lock = raw_sql("SELECT 1 FROM inbox_pending FORCE INDEX (PRIMARY) FOR UPDATE");
    lock.execute(&mut *rival).await.unwrap();

    let operator = inbox.clone();
    let discard = tokio::spawn(async move { operator.discard(id("a")).await });
    let has_met_the_lock = async || discard.is_finished() || is_running(&database, "SELECT%FOR UPDATE").await;
    eventually("the discard meets the lock", has_met_the_lock).await;
    rival.rollback().await.unwrap();

    assert!(discard.await.unwrap().unwrap());
    let stored = inbox.find_pending(id("a")).await.unwrap().unwrap();
    assert_eq!(stored.state, PendingState::Discarded);
}

#[tokio::test]
async fn purge_locks_no_record_that_it_keeps() {
    let database = Database::new(4).await;
    let inbox = database.inbox().await;
    park(&inbox, &[waiting("kept", "key")], HOUR).await;
    assert!(process(&inbox, "old").await.unwrap().may_acknowledge());
    let hold_up_deletes = "UPDATE inbox_events SET processed_at = processed_at - INTERVAL 1 DAY; \
        CREATE TRIGGER hold_up BEFORE DELETE ON inbox_events FOR EACH ROW UPDATE effects SET id = 'deleted'";
    database.run(hold_up_deletes).await;
    let mut barrier = database.pool.begin().await.unwrap();
    let lock = raw_sql("SELECT 1 FROM effects FOR UPDATE");
    lock.execute(&mut *barrier).await.unwrap();

    let (store, purge) = (
        inbox.store().clone(),
        Purge::older_than(HOUR).of_group(inbox.group().clone()),
    );
    let purging = tokio::spawn(async move { store.purge(&purge).await });
    eventually("the purge deletes", async || {
        is_running(&database, "UPDATE effects%").await
    })
    .await;
    let unlocked =
        "SELECT COUNT(*) FROM (SELECT 1 FROM inbox_events FORCE INDEX (PRIMARY) FOR UPDATE SKIP LOCKED) free";
    assert_eq!(database.number(unlocked).await, 1);
    barrier.rollback().await.unwrap();
    assert_eq!(purging.await.unwrap().unwrap().removed, 1);
}
