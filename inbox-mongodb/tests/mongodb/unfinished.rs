//! A handler commits the session, and then its process dies. No message may be lost or repeated.

use std::future::pending;
use std::sync::Arc;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{
    AfterUpdate, BoxError, Inbox, Lease, Message, NewMessage, Outcome, Pending, PendingMessage, PendingState, Result,
    Transactions, Update, for_consumers,
};
use inbox_mongodb::mongodb::bson::doc;
use inbox_mongodb::{MongoInbox, MongoTx};
use inbox_test_support::OneMessage;
use tokio::sync::Notify;

use crate::consumer::is_done;
use crate::place::{HOUR, HasRun, Place, WAIT, id, process, run_during, write_effect};

const NAMES: [&str; 3] = ["a", "b", "c"];

async fn places() -> [Place; 2] {
    [Place::new().await, Place::in_cluster().await]
}

fn broker(names: &[&str]) -> MemoryBroker {
    let broker = MemoryBroker::with_ack_deadline(HOUR);
    for name in names {
        broker.publish("orders", name, *name);
    }
    broker
}

/// Delivers messages, and also consumes those of the store.
async fn consume(inbox: &Inbox<MongoInbox>, names: &[&str]) {
    let broker = broker(names);
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, message| {
        tx.session().await?;
        write_effect(tx, &message.original_id).await
    });
    let done = WAIT.eventually("all are done", async || is_done(&broker, 0, inbox).await);
    run_during(consumer, done).await;
}

async fn effects(place: &Place, name: &str) -> u64 {
    let effects = place.collection("effects");
    effects.count_documents(doc! { "name": name }).await.unwrap()
}

/// Each message must have one effect, or be a dead letter that an operator can check and retry.
async fn assert_nothing_is_lost(place: &Place, inbox: &Inbox<MongoInbox>, names: &[&str]) {
    for name in names {
        if effects(place, name).await == 0 {
            let dead = inbox.find_pending(id(name)).await.unwrap();
            let dead = dead.unwrap_or_else(|| panic!("{name} is lost"));
            assert!(dead.may_have_effects(), "{dead:?}");
            assert_eq!(dead.message.payload, name.as_bytes());
            assert!(inbox.store().retry(&dead.key()).await.unwrap());
        }
    }
    consume(inbox, &[]).await;
    let dead = inbox.count_pending().await.unwrap().dead;
    consume(inbox, names).await;
    assert_eq!(inbox.count_pending().await.unwrap().dead, dead);
    for name in names {
        assert_eq!(effects(place, name).await, 1, "{name}");
    }
}

/// Runs a transaction again after an error, because a busy server or a stale router can abort any.
async fn insist(transaction: impl AsyncFn() -> Result<(), BoxError>) {
    for _ in 0..9 {
        if Box::pin(transaction()).await.is_ok() {
            return;
        }
    }
    Box::pin(transaction()).await.unwrap();
}

async fn commit_and_die(mut tx: MongoTx) -> Result<(), BoxError> {
    Ok(tx.session().await?.commit_transaction().await?)
}

async fn enqueue_and_take(inbox: &Inbox<MongoInbox>, names: &[&str]) -> Vec<PendingMessage> {
    let store = inbox.store();
    insist(async || {
        let mut tx = store.begin().await?;
        for name in names {
            let _ = inbox.enqueue(&mut tx, NewMessage::new(*name, *name)?).await?;
        }
        Ok(store.commit(tx).await?)
    })
    .await;
    let mut taken = Vec::new();
    while taken.len() < names.len() {
        taken.extend(store.take(inbox.group(), 9, HOUR).await.unwrap());
    }
    taken
}

async fn settle(inbox: &Inbox<MongoInbox>, taken: &[PendingMessage]) -> Result<MongoTx> {
    let leases: Vec<Lease> = taken.iter().map(|taken| taken.message.lease()).collect();
    let mut tx = inbox.store().begin().await?;
    let states = inbox.store().settle_batch(&mut tx, inbox.group(), &leases).await?;
    assert!(states.iter().all(Option::is_some));
    Ok(tx)
}

fn is_unfinished<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| error.may_have_effects())
}

#[tokio::test]
async fn crash_after_a_commit_loses_no_message_of_the_broker() {
    for batch in [1, NAMES.len()] {
        for place in places().await {
            let (inbox, committed) = (place.inbox().await, Notify::new());
            let consumer = Consumer::new(broker(&NAMES), inbox.clone()).batch(batch).concurrency(1);
            let consumer = consumer.run(async |tx, message| {
                if message.original_id == "b" {
                    let _ = tx.session().await?.commit_transaction().await;
                    committed.notify_one();
                    pending::<()>().await;
                }
                write_effect(tx, &message.original_id).await
            });
            run_during(consumer, committed.notified()).await;

            consume(&inbox, &NAMES).await;
            assert_nothing_is_lost(&place, &inbox, &NAMES).await;
        }
    }
}

#[tokio::test]
async fn crash_after_a_commit_loses_no_message_of_the_store() {
    for names in [&NAMES[..1], &NAMES] {
        for place in places().await {
            let inbox = place.inbox().await;
            let taken = enqueue_and_take(&inbox, names).await;
            // With notes, the error text no longer says that a message may have effects.
            let note = Update::new(taken[0].message.lease(), AfterUpdate::KeepLease).notes(r#"{"poison":true}"#);
            assert!(inbox.store().update_one(inbox.group(), note).await.unwrap());
            insist(async || commit_and_die(settle(&inbox, &taken).await?).await).await;
            let dead = inbox.store().find_pending(&taken[0].key()).await.unwrap().unwrap();
            assert!(dead.may_have_effects() && dead.is_poison());
            assert_nothing_is_lost(&place, &inbox, names).await;
            assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
        }
    }
}

#[tokio::test]
async fn message_that_an_operator_retries_before_the_handler_returns_runs_once() {
    // The record of one of them can be the witness. After its retry, the commit looks like a rollback.
    for name in ["b", "c"] {
        Box::pin(retry_before_the_handler_returns(name)).await;
    }
}

async fn retry_before_the_handler_returns(name: &str) {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let [has_committed, has_retried, may_stop] = [(); 3].map(|()| Arc::new(Notify::new()));
    let consumer = Consumer::new(broker(&NAMES), inbox.clone()).batch(NAMES.len());
    let stop = Arc::clone(&may_stop);
    let slow = consumer
        .shutdown_timeout(HOUR)
        .until(async move { stop.notified().await })
        .run(async |tx, message| {
            write_effect(tx, &message.original_id).await?;
            if message.original_id == "a" {
                tx.session().await?.commit_transaction().await?;
                has_committed.notify_one();
                has_retried.notified().await;
                return Err::<(), BoxError>("and then fails".into());
            }
            Ok(())
        });
    let operate = async {
        has_committed.notified().await;
        // Otherwise, it could take the retried message itself, and hold it behind its handler.
        may_stop.notify_one();
        consume(&inbox, &[name]).await;
        assert_nothing_is_lost(&place, &inbox, &[name]).await;
        has_retried.notify_one();
    };
    tokio::join!(Box::pin(slow), Box::pin(operate)).0.unwrap();
    consume(&inbox, &NAMES).await;
    assert_nothing_is_lost(&place, &inbox, &NAMES).await;
}

#[tokio::test]
async fn record_is_unfinished_until_it_is_parked_or_forgotten() {
    for place in places().await {
        let inbox = place.inbox().await;
        let store = inbox.store();
        insist(async || {
            let mut tx = store.begin().await?;
            // Also claims after the first loan of the session.
            for name in NAMES {
                assert!(inbox.try_claim(&mut tx, id(name)).await?.is_new());
                tx.session().await?;
                assert!(inbox.try_claim(&mut tx, id(name)).await?.is_duplicate());
            }
            let _ = inbox.enqueue(&mut tx, NewMessage::new("sent", "")?).await?;
            commit_and_die(tx).await
        })
        .await;

        assert!(matches!(process(&inbox, "sent").await, Ok(Outcome::Duplicate(_))));
        for name in NAMES {
            assert!(is_unfinished(process(&inbox, name).await), "{name}");
            // Checkpoints ask in the same way.
            let processed = for_consumers::find_processed(&inbox, id(name).into()).await;
            assert_eq!(processed.unwrap(), None);
        }
        let work = async |_| Ok::<_, BoxError>(());
        let leased = inbox.process_leased(id("a"), HOUR, work, async |tx, ()| write_effect(tx, "a").await);
        assert!(is_unfinished(leased.await));

        let dead = PendingMessage::new(inbox.group().clone(), Message::new(id("a"), []), PendingState::Dead);
        insist(async || {
            let mut tx = store.begin().await?;
            assert!(store.park(&mut tx, &dead, HOUR).await?);
            Ok(store.commit(tx).await?)
        })
        .await;
        assert!(matches!(process(&inbox, "a").await, Ok(Outcome::Duplicate(_))));
        assert!(inbox.forget(id("b")).await.unwrap());
        assert!(process(&inbox, "b").await.unwrap().has_run());
        assert!(is_unfinished(process(&inbox, "c").await));
    }
}

#[tokio::test]
async fn commit_of_the_store_leaves_no_trace_and_keeps_what_was_parked_again() {
    for place in places().await {
        let inbox = place.inbox().await;
        let store = inbox.store();
        let taken = enqueue_and_take(&inbox, &NAMES).await;
        insist(async || {
            let mut tx = settle(&inbox, &taken).await?;
            assert!(inbox.try_claim(&mut tx, id("new")).await?.is_new());
            // One before and one after the store has lent the session.
            for mut again in taken[..2].iter().cloned() {
                again.state = PendingState::Waiting;
                assert!(store.park(&mut tx, &again, HOUR).await?);
                tx.session().await?;
            }
            Ok(store.commit(tx).await?)
        })
        .await;

        let counts = inbox.count_pending().await.unwrap();
        assert_eq!((counts.waiting, counts.running, counts.dead), (2, 0, 0));
        assert!(matches!(process(&inbox, "new").await, Ok(Outcome::Duplicate(_))));
    }
}

#[tokio::test]
async fn commit_of_the_store_finishes_nothing_in_a_transaction_that_the_handler_has_begun() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let taken = enqueue_and_take(&inbox, &["stored"]).await;
    insist(async || {
        let mut tx = settle(&inbox, &taken).await?;
        assert!(inbox.try_claim(&mut tx, id("new")).await?.is_new());
        let session = tx.session().await?;
        session.commit_transaction().await?;
        session.start_transaction().await?;
        assert!(is_unfinished(inbox.store().commit(tx).await));
        Ok(())
    })
    .await;

    assert!(is_unfinished(process(&inbox, "new").await));
    assert_nothing_is_lost(&place, &inbox, &["stored"]).await;
}

#[tokio::test]
async fn abort_and_new_transaction_keep_a_message_whose_record_was_deleted_by_hand() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let taken = enqueue_and_take(&inbox, &["a"]).await;
    place.collection("inbox_events").delete_many(doc! {}).await.unwrap();
    insist(async || {
        let mut tx = settle(&inbox, &taken).await?;
        let session = tx.session().await?;
        session.abort_transaction().await?;
        session.start_transaction().await?;
        inbox.store().commit(tx).await.unwrap_err();
        Ok(())
    })
    .await;
    assert_eq!(inbox.count_pending().await.unwrap().running, 1);
}
