//! Messages that are enqueued between the application's own statements.

use std::time::Duration;

use inbox_core::{BoxError, EarlyEnd, Enqueued, ErrorKind, Inbox, NewMessage, Outcome, Pending};

use super::{id, pool, process, proxy};
use crate::database::sqlx::{AssertSqlSafe, raw_sql};
use crate::database::{Database, ENQUEUE_ROUND_TRIPS, Store};

const PENDING: &str = "SELECT count(*) FROM inbox_pending";

fn message(name: &str) -> NewMessage {
    NewMessage::new(name, "").unwrap().ordering_key("customer")
}

/// The tenant has tables with the same names, and the only connection of the pool is in use.
#[tokio::test]
async fn handler_enqueues_after_it_has_switched_to_other_tables() {
    let (database, tenant) = (Database::new(1).await, Database::new(1).await);
    let (inbox, _) = (database.inbox().await, tenant.inbox().await);
    let mails = inbox.for_group("mails").unwrap();
    for (name, expected) in [("a", Enqueued::New), ("b", Enqueued::Duplicate)] {
        let outcome = inbox.process(id(name), async |tx| {
            raw_sql(AssertSqlSafe(tenant.switch_sql())).execute(&mut **tx).await?;
            let enqueued = mails.enqueue(tx, message("mail")).await?;
            raw_sql("INSERT INTO effects VALUES ('a')").execute(&mut **tx).await?;
            Ok::<_, BoxError>(enqueued)
        });
        assert_eq!(outcome.await.unwrap(), Outcome::Processed(expected));
    }
    assert_eq!((database.counts().await, database.number(PENDING).await), ((3, 0), 1));
    assert_eq!((tenant.counts().await, tenant.number(PENDING).await), ((0, 2), 0));
}

#[tokio::test]
async fn first_call_of_a_store_can_enqueue_in_the_callers_transaction() {
    let (database, tenant) = (Database::new(1).await, Database::new(1).await);
    let observer = database.observer().await;
    observer.inbox().await;
    let inbox = Inbox::new(Store::new(database.pool.clone()), "mails").unwrap();
    for commits in [false, true] {
        let mut tx = database.pool.begin().await.unwrap();
        raw_sql(AssertSqlSafe(tenant.switch_sql()))
            .execute(&mut *tx)
            .await
            .unwrap();
        assert_eq!(inbox.enqueue(&mut tx, message("a")).await.unwrap(), Enqueued::New);
        if commits {
            tx.commit().await.unwrap();
        }
        assert_eq!(observer.number(PENDING).await, i64::from(commits));
    }
}

#[tokio::test]
async fn message_that_is_committed_after_a_rollback_is_no_proof_of_the_claim() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let outcome = inbox.process(id("a"), async |tx| {
        raw_sql("ROLLBACK").execute(&mut **tx).await?;
        inbox.enqueue(tx, message("mail")).await?;
        raw_sql("COMMIT").execute(&mut **tx).await?;
        Ok::<_, BoxError>(())
    });
    let end = outcome.await.unwrap_err().early_end();
    assert!(
        matches!(end, Some(EarlyEnd::RolledBack | EarlyEnd::PartlyRolledBack)),
        "{end:?}"
    );
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
}

#[tokio::test]
async fn new_message_takes_few_round_trips() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let (proxy, options) = proxy(&database);
    let mut tx = pool(options, 1).await.begin().await.unwrap();
    // The first ones prepare the statements.
    for name in ["a", "b", "c"] {
        proxy.round_trips();
        inbox.enqueue(&mut tx, message(name)).await.unwrap();
    }
    assert_eq!(proxy.round_trips(), ENQUEUE_ROUND_TRIPS);
}

#[tokio::test]
async fn message_that_is_too_large_leaves_no_record() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let mut tx = database.pool.begin().await.unwrap();
    // Nobody touches these zeros, so they take no memory.
    let large = NewMessage::new("a", vec![0; 500_000_001]).unwrap();
    let error = inbox.enqueue(&mut tx, large).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert_eq!(inbox.enqueue(&mut tx, message("a")).await.unwrap(), Enqueued::New);
}

/// A constraint keeps the store from revoking the expired lease of the later message.
#[tokio::test]
async fn take_that_fails_after_its_leases_costs_no_attempt() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let (mut slow, mut fast) = (
        database.pool.begin().await.unwrap(),
        database.pool.begin().await.unwrap(),
    );
    inbox.enqueue(&mut slow, message("first")).await.unwrap();
    inbox.enqueue(&mut fast, message("second")).await.unwrap();
    fast.commit().await.unwrap();
    let take = || inbox.store().take(inbox.group(), 1, Duration::ZERO);
    assert_eq!(take().await.unwrap().len(), 1);
    slow.commit().await.unwrap();
    database
        .run("ALTER TABLE inbox_pending ADD CHECK (token <> 0 OR attempts = 0)")
        .await;
    take().await.unwrap_err();
    let untouched = format!("{PENDING} WHERE state = 'waiting' AND attempts = 0");
    assert_eq!(database.number(&untouched).await, 1);
}
