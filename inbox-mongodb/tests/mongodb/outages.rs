//! Servers that respond, but reject work.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, RetryPolicy};
use inbox_mongodb::mongodb::bson::doc;
use inbox_test_servers::MongoDb;
use inbox_test_support::Logs;

use crate::place::{HOUR, Place, WAIT, assert_says, fail, id, process, run_during, write_effect};

#[tokio::test]
async fn consumer_waits_while_writes_are_blocked() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;
    let block = async |is_blocked: bool| {
        let block = doc! { "setUserWriteBlockMode": 1, "global": is_blocked };
        place.admin(block).await.unwrap();
    };
    block(true).await;
    let error = inbox.probe().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_says(error, &["blocks all writes"]);

    let (warnings, _collecting) = Logs::warnings();
    let broker = MemoryBroker::with_ack_deadline(HOUR);
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker.clone(), inbox).attempts(1);
    let outage = async {
        WAIT.eventually("the warning", async || warnings.count("code=store_unavailable") > 0)
            .await;
        block(false).await;
        WAIT.eventually("the ack", async || broker.unacknowledged() == 0).await;
    };
    run_during(consumer.run(async |tx, _| write_effect(tx, "a").await), outage).await;
    assert_eq!(place.collection("effects").count_documents(doc! {}).await.unwrap(), 1);
}

/// The server adds its own labels to each code. A lookup runs outside a transaction, where errors have none.
#[tokio::test]
async fn overload_and_maintenance_are_temporary() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await.with_retry(RetryPolicy::never());
    for code in [402, 433, 449, 450, 453, 462, 471, 473, 485, 488, 509, 10_045_600] {
        fail(&place, "insert", i32::MAX, doc! { "errorCode": code }).await;
        let error = process(&inbox, "a").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{code}: {error:#}");
    }
    for code in [239, 246, 464, 473, 488] {
        fail(&place, "aggregate", i32::MAX, doc! { "errorCode": code }).await;
        let error = inbox.find(id("a")).await.unwrap_err();
        assert!(error.is_retryable(), "{code}: {error:#}");
    }
    fail(&place, "aggregate", 0, doc! {}).await;
    assert!(process(&inbox, "a").await.is_ok());
    assert_eq!(place.counts().await, (1, 1));
}

/// The rejected request could be the driver's repetition of a commit that has succeeded.
#[tokio::test]
async fn overload_leaves_the_outcome_of_a_commit_open() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await.with_retry(RetryPolicy::never());
    fail(&place, "commitTransaction", i32::MAX, doc! { "errorCode": 462 }).await;
    let error = process(&inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
}
