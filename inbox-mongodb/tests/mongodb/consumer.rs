//! A `Consumer` on this store.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, PendingState};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::doc;

use crate::place::{HOUR, Place, WAIT, assert_says, run_during, write_effect};

pub(crate) const PAUSE: Duration = Duration::from_millis(10);

pub(crate) async fn is_done(broker: &MemoryBroker, left: usize, inbox: &Inbox<MongoInbox>) -> bool {
    let is_acknowledged = broker.unacknowledged() == left;
    let pending = inbox.count_pending().await.unwrap();
    is_acknowledged && pending.waiting + pending.running == 0
}

#[tokio::test]
async fn each_message_has_one_effect_in_the_order_of_its_key() {
    for place in [Place::new().await, Place::in_cluster().await] {
        let (inbox, broker) = (place.inbox().await, MemoryBroker::with_ack_deadline(HOUR));
        let accounts = place.collection("accounts");
        accounts
            .insert_many(["0", "1", "2"].map(|key| doc! { "_id": key }))
            .await
            .unwrap();
        for number in (0..30).chain(0..10) {
            broker.publish(&(number % 3).to_string(), &number.to_string(), "");
        }
        let consumer = Consumer::new(broker.clone(), inbox.clone()).batch(4).concurrency(2);
        let consumer = consumer
            .backoff(PAUSE, PAUSE)
            .in_order_of(|message| message.subject.clone());
        let consumer = consumer.run(async |tx, message| {
            let number: i32 = message.original_id.parse()?;
            let (account, push) = (doc! { "_id": &message.subject }, doc! { "$push": { "seen": number } });
            tx.with(&accounts).update_one(account, push).await?;
            if number % 7 == 0 && message.attempt == 1 {
                return Err::<(), BoxError>("the first attempt fails".into());
            }
            Ok(())
        });
        run_during(
            consumer,
            WAIT.eventually("all are done", async || is_done(&broker, 0, &inbox).await),
        )
        .await;
        for key in 0..3 {
            let account = accounts
                .find_one(doc! { "_id": key.to_string() })
                .await
                .unwrap()
                .unwrap();
            let seen: Vec<i32> = (key..30).step_by(3).collect();
            assert_eq!(account, doc! { "_id": key.to_string(), "seen": seen });
        }
    }
}

#[tokio::test]
async fn message_that_can_never_succeed_stops_no_other_and_does_not_run_for_ever() {
    let place = Place::new().await;
    let (inbox, broker) = (place.inbox().await, MemoryBroker::with_ack_deadline(HOUR));
    broker.publish("orders", "too large to park", vec![0; 16 << 20]);
    for name in ["commits", "effect too large", "ignores a failure", "fine"] {
        broker.publish("orders", name, "");
    }
    let effects = place.collection("effects");
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .attempts(1)
        .backoff(PAUSE, PAUSE);
    let consumer = consumer.run(async |tx, message| {
        match message.original_id.as_str() {
            "too large to park" => return Err::<(), BoxError>("it fails".into()),
            "commits" => tx.session().await?.commit_transaction().await?,
            "effect too large" => write_effect(tx, &"x".repeat(16 << 20)).await?,
            "ignores a failure" => {
                let twice = effects.insert_many([doc! { "_id": 1 }, doc! { "_id": 1 }]);
                twice.session(tx.session().await?).await.unwrap_err();
            }
            name => write_effect(tx, name).await?,
        }
        Ok(())
    });
    run_during(
        consumer,
        WAIT.eventually("all are done", async || is_done(&broker, 1, &inbox).await),
    )
    .await;

    assert_eq!(place.counts().await, (4, 1));
    let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
    let letter = |name: &str| dead.iter().find(|dead| dead.message.original_id == name).unwrap();
    assert!(letter("commits").may_have_effects());
    assert_says(&letter("effect too large").error, &["16777216 bytes"]);
    assert_says(&letter("ignores a failure").error, &["ignores a failed write"]);
}
