//! A handler commits the session, and then its process dies. No message may be lost or repeated.

use std::future::pending;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{
    BoxError, Delivery, Inbox, Message, NewMessage, Outcome, Pending, PendingMessage, PendingState, Result,
    Transactions, for_consumers,
};
use inbox_mongodb::mongodb::bson::doc;
use inbox_mongodb::{MongoInbox, MongoTx};
use tokio::sync::Notify;

use crate::consumer::is_done;
use crate::place::{HOUR, HasRun, Place, eventually, id, process, run_during, write_effect};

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
    let done = eventually("all are done", async || is_done(&broker, 0, inbox).await);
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

async fn commit_and_die(mut tx: MongoTx) {
    tx.session().await.unwrap().commit_transaction().await.unwrap();
}

/// Enqueues messages, takes them, and settles them in a new transaction.
async fn settle(inbox: &Inbox<MongoInbox>, names: &[&str]) -> (MongoTx, Vec<PendingMessage>) {
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    for name in names {
        let _ = inbox
            .enqueue(&mut tx, NewMessage::new(*name, *name).unwrap())
            .await
            .unwrap();
    }
    store.commit(tx).await.unwrap();
    let taken = store.take(inbox.group(), 9, HOUR).await.unwrap();
    assert_eq!(taken.len(), names.len());
    let leased = |taken: &PendingMessage| Delivery::new(taken.message.id).with_lease(taken.message.token);
    let deliveries: Vec<Delivery> = taken.iter().map(leased).collect();
    (for_consumers::begin(inbox, &deliveries).await.unwrap().0, taken)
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
                    tx.session().await?.commit_transaction().await?;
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
            commit_and_die(settle(&inbox, names).await.0).await;
            assert_nothing_is_lost(&place, &inbox, names).await;
            assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
        }
    }
}

#[tokio::test]
async fn record_is_unfinished_until_it_is_parked_or_forgotten() {
    for place in places().await {
        let inbox = place.inbox().await;
        let store = inbox.store();
        let mut tx = store.begin().await.unwrap();
        // Also claims after the first loan of the session.
        for name in NAMES {
            assert!(inbox.try_claim(&mut tx, id(name)).await.unwrap().is_new());
            tx.session().await.unwrap();
            assert!(inbox.is_duplicate(&mut tx, id(name)).await.unwrap());
        }
        let _ = inbox
            .enqueue(&mut tx, NewMessage::new("sent", "").unwrap())
            .await
            .unwrap();
        commit_and_die(tx).await;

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
        let mut tx = store.begin().await.unwrap();
        assert!(store.park(&mut tx, &dead, HOUR).await.unwrap());
        store.commit(tx).await.unwrap();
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
        let (mut tx, taken) = settle(&inbox, &NAMES).await;
        assert!(inbox.try_claim(&mut tx, id("new")).await.unwrap().is_new());
        // One before and one after the store has lent the session.
        for mut again in taken.into_iter().take(2) {
            again.state = PendingState::Waiting;
            assert!(store.park(&mut tx, &again, HOUR).await.unwrap());
            tx.session().await.unwrap();
        }
        store.commit(tx).await.unwrap();

        let counts = inbox.count_pending().await.unwrap();
        assert_eq!((counts.waiting, counts.running, counts.dead), (2, 0, 0));
        assert!(matches!(process(&inbox, "new").await, Ok(Outcome::Duplicate(_))));
    }
}

#[tokio::test]
async fn commit_of_the_store_finishes_nothing_in_a_transaction_that_the_handler_has_begun() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let (mut tx, _) = settle(&inbox, &["stored"]).await;
    assert!(inbox.try_claim(&mut tx, id("new")).await.unwrap().is_new());
    let session = tx.session().await.unwrap();
    session.commit_transaction().await.unwrap();
    session.start_transaction().await.unwrap();
    assert!(is_unfinished(inbox.store().commit(tx).await));

    assert!(is_unfinished(process(&inbox, "new").await));
    assert_nothing_is_lost(&place, &inbox, &["stored"]).await;
}

#[tokio::test]
async fn abort_and_new_transaction_keep_a_message_whose_record_was_deleted_by_hand() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let store = inbox.store();
    let (tx, taken) = settle(&inbox, &["a"]).await;
    store.rollback(tx).await.unwrap();
    place.collection("inbox_events").delete_many(doc! {}).await.unwrap();

    let (mut tx, key) = (store.begin().await.unwrap(), taken[0].key());
    assert!(
        store
            .settle(&mut tx, &key, taken[0].message.token)
            .await
            .unwrap()
            .is_some()
    );
    let session = tx.session().await.unwrap();
    session.abort_transaction().await.unwrap();
    session.start_transaction().await.unwrap();
    store.commit(tx).await.unwrap_err();
    assert_eq!(inbox.count_pending().await.unwrap().running, 1);
}
