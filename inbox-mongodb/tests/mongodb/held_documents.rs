//! A consumer whose handlers need a document that another transaction holds.

use std::cell::Cell;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_mongodb::mongodb::bson::doc;

use crate::place::{HOUR, Place, WAIT, run_during};

#[tokio::test]
async fn open_transaction_of_a_crashed_process_costs_no_attempt() {
    let place = Place::new().await;
    let (inbox, broker) = (place.inbox().await, MemoryBroker::with_ack_deadline(HOUR));
    let (accounts, add) = (place.collection("accounts"), doc! { "$inc": { "total": 1 } });
    let empty = ["held", "free"].map(|name| doc! { "_id": name, "total": 0 });
    accounts.insert_many(empty).await.unwrap();
    let mut crashed = place.database.client().start_session().await.unwrap();
    crashed.start_transaction().await.unwrap();
    let hold = accounts.update_one(doc! { "_id": "held" }, add.clone());
    hold.session(&mut crashed).await.unwrap();
    for number in 0..20 {
        broker.publish(["held", "free"][number % 2], &number.to_string(), "");
    }

    let runs = Cell::new(0);
    let consumer = Consumer::new(broker.clone(), inbox).attempts(1).concurrency(4);
    let consumer = consumer.run(async |tx, message| {
        runs.set(runs.get() + 1);
        let account = doc! { "_id": &message.subject };
        tx.with(&accounts).update_one(account, add.clone()).await.map(drop)
    });
    let work = async {
        let has_waited = async || broker.unacknowledged() == 0 || (broker.unacknowledged() == 10 && runs.get() > 60);
        WAIT.eventually("the messages of the free account are done", has_waited)
            .await;
        crashed.abort_transaction().await.unwrap();
        WAIT.eventually("all are done", async || broker.unacknowledged() == 0)
            .await;
    };
    run_during(consumer, work).await;
    assert_eq!(accounts.count_documents(doc! { "total": 10 }).await.unwrap(), 2);
}
