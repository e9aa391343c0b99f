//! Messages that are enqueued between the application's own statements.

use std::time::Duration;

use inbox_core::{
    Acquired, BoxError, EarlyEnd, Enqueued, ErrorKind, Inbox, Key, NewMessage, Outcome, Pending, Transactions,
};
use inbox_test_support::{OneMessage, eventually};

use super::{id, pool, process, proxy};
use crate::database::sqlx::{AssertSqlSafe, raw_sql};
use crate::database::{Database, ENQUEUE_ROUND_TRIPS, Store, WAITING_CLAIMS, WAITING_PARKS};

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

/// Fails to enqueue the message `name`, alone and in a batch, and commits each time. Returns the number of stored effects.
async fn commit_after_failures(database: &Database, inbox: &Inbox<Store>, name: &str) -> i64 {
    const HALVES: &str = "SELECT count(*) FROM inbox_events r WHERE NOT EXISTS (
        SELECT 1 FROM inbox_pending p WHERE p.event_id = r.event_id AND p.state = 'waiting')";
    for in_batch in [false, true] {
        let mut tx = database.pool.begin().await.unwrap();
        let earlier = [1, 2].map(|number| message(&format!("earlier {number} {in_batch}")));
        inbox.enqueue_batch(&mut tx, earlier).await.unwrap();
        let effect = format!("INSERT INTO effects VALUES ('{in_batch}')");
        raw_sql(AssertSqlSafe(effect)).execute(&mut *tx).await.unwrap();
        if in_batch {
            let batch = ["before", name, "after"].map(message);
            inbox.enqueue_batch(&mut tx, batch).await.unwrap_err();
        } else {
            inbox.enqueue(&mut tx, message(name)).await.unwrap_err();
        }
        tx.commit().await.unwrap();
        assert_eq!(database.number(HALVES).await, 0);
    }
    database.counts().await.1
}

#[tokio::test]
async fn callers_commit_after_an_enqueue_of_a_leased_id_stores_no_record() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let key = Key::new(inbox.group().clone(), id("leased"));
    let _lease = inbox.store().acquire(&key, Duration::from_hours(1)).await.unwrap();
    assert_eq!(commit_after_failures(&database, &inbox, "leased").await, 2);
}

/// PostgreSQL rolls everything back.
#[tokio::test]
async fn callers_commit_after_a_message_that_the_server_rejects_stores_no_record() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let obstacle = "ALTER TABLE inbox_pending ADD CONSTRAINT obstacle CHECK (message_id <> 'rejected')";
    database.run(obstacle).await;
    commit_after_failures(&database, &inbox, "rejected").await;
}

async fn patient_inbox(database: &Database) -> Inbox<Store> {
    database
        .inbox_with(|store| store.longest_wait(Duration::from_mins(5)))
        .await
}

#[tokio::test]
async fn commit_after_a_cancelled_enqueue_stores_no_record_without_its_message() {
    let database = Database::new(3).await;
    let inbox = patient_inbox(&database).await;
    let store = inbox.store();
    let mut obstacle = store.begin().await.unwrap();
    let (row, delay) = message("a").into_pending(inbox.group().clone());
    assert!(store.park(&mut obstacle, &row, delay).await.unwrap());

    let mut tx = store.begin().await.unwrap();
    tokio::select! {
        answers = inbox.enqueue_batch(&mut tx, ["a", "b"].map(message)) => panic!("{answers:?}"),
        () = eventually("the wait", async || database.number(WAITING_PARKS).await > 0) => {}
    }
    store.rollback(obstacle).await.unwrap();
    let stored = if store.commit(tx).await.is_ok() { 2 } else { 0 };
    assert_eq!(
        (database.counts().await, database.number(PENDING).await),
        ((stored, 0), stored)
    );
}

#[tokio::test]
async fn callers_commit_after_an_enqueue_that_was_cancelled_in_its_claim_loses_no_message() {
    for names in [&["a"][..], &["a", "b"]] {
        let database = Database::new(3).await;
        let inbox = patient_inbox(&database).await;
        let batch = || names.iter().copied().map(message).collect::<Vec<_>>();
        let mut obstacle = inbox.store().begin().await.unwrap();
        assert!(inbox.try_claim(&mut obstacle, id("a")).await.unwrap().is_new());

        let mut tx = database.pool.begin().await.unwrap();
        raw_sql("INSERT INTO effects VALUES ('a')")
            .execute(&mut *tx)
            .await
            .unwrap();
        tokio::select! {
            answers = inbox.enqueue_batch(&mut tx, batch()) => panic!("{answers:?}"),
            () = eventually("the wait", async || database.number(WAITING_CLAIMS).await > 0) => {}
        }
        inbox.store().rollback(obstacle).await.unwrap();
        let effects = i64::from(tx.commit().await.is_ok());

        let mut tx = database.pool.begin().await.unwrap();
        inbox.enqueue_batch(&mut tx, batch()).await.unwrap();
        tx.commit().await.unwrap();
        let all = i64::try_from(names.len()).unwrap();
        assert_eq!(
            (database.counts().await, database.number(PENDING).await),
            ((all, effects), all)
        );
    }
}

/// The lease is committed after the enqueue has looked for one.
#[tokio::test]
async fn callers_commit_after_a_lease_that_came_in_between_stores_no_record() {
    let database = Database::new(3).await;
    let inbox = patient_inbox(&database).await;
    let mut names = ["a", "b"];
    names.sort_by_key(|name| id(name).as_uuid());
    let mut obstacle = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut obstacle, id(names[0])).await.unwrap().is_new());
    let (mut tx, observer) = (database.pool.begin().await.unwrap(), database.observer().await);
    let lease = async {
        eventually("the wait", async || database.number(WAITING_CLAIMS).await > 0).await;
        let (key, store) = (
            Key::new(inbox.group().clone(), id(names[1])),
            Store::new(observer.pool.clone()),
        );
        let acquired = store.acquire(&key, Duration::from_hours(1)).await.unwrap();
        assert!(matches!(acquired, Acquired::Leased(_)), "{acquired:?}");
        inbox.store().rollback(obstacle).await.unwrap();
    };
    let (answers, ()) = tokio::join!(inbox.enqueue_batch(&mut tx, names.map(message)), lease);
    assert_eq!(answers.unwrap_err().kind(), ErrorKind::InFlight);
    tx.commit().await.unwrap();
    assert_eq!(database.counts().await, (0, 0));
}

/// The second message must not get a hint, because the first of its key is not stored.
#[tokio::test]
async fn message_behind_a_duplicate_of_its_batch_is_due_at_once() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    assert_eq!(process(&inbox, "old").await.unwrap(), Outcome::Processed(()));
    let mut tx = database.pool.begin().await.unwrap();
    let answers = inbox.enqueue_batch(&mut tx, ["old", "new"].map(message)).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(answers, [Enqueued::Duplicate, Enqueued::New]);
    assert_eq!(database.number(&format!("{PENDING} WHERE NOT is_behind")).await, 1);
}

/// A constraint keeps the store from revoking the expired lease of the later message.
#[tokio::test]
async fn take_that_fails_after_its_leases_undoes_them() {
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
        .run("ALTER TABLE inbox_pending ADD CHECK (token <> 0 OR state <> 'running')")
        .await;
    take().await.unwrap_err();
    let untouched = format!("{PENDING} WHERE state = 'waiting' AND attempts = 0");
    assert_eq!(database.number(&untouched).await, 1);
}

#[tokio::test]
async fn timers_follow_the_callers_transaction() {
    use inbox_core::{Cancellation, Timer};

    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    for is_committed in [false, true] {
        let (mut tx, timer) = (database.pool.begin().await.unwrap(), Timer::new("a'", "").unwrap());
        inbox.set_timer(&mut tx, timer.id("a")).await.unwrap();
        if is_committed {
            tx.commit().await
        } else {
            tx.rollback().await
        }
        .unwrap();
        assert_eq!(inbox.find_timer("a'").await.unwrap().is_some(), is_committed);
    }
    for is_committed in [false, true] {
        let mut tx = database.pool.begin().await.unwrap();
        assert_eq!(
            inbox.cancel_timer(&mut tx, "a'").await.unwrap(),
            Cancellation::Cancelled
        );
        if is_committed {
            tx.commit().await
        } else {
            tx.rollback().await
        }
        .unwrap();
        assert_eq!(inbox.find_timer("a'").await.unwrap().is_none(), is_committed);
    }
    assert_eq!(database.number("SELECT count(*) FROM inbox_pending").await, 0);
}
