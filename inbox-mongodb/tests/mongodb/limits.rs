//! Servers with a short lifetime of transactions or a small cache, and clients with the strict Stable API.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, ErrorKind, Inbox, NewMessage, PendingState, Purge, Transactions, Upkeep};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::doc;
use inbox_mongodb::mongodb::options::{ServerApi, ServerApiVersion};
use inbox_test_servers::MongoDb;

use crate::consumer::{PAUSE, is_done};
use crate::place::{HOUR, Place, WAIT, assert_says, id, open_transactions, run_during, write_effect};

async fn strict_database(url: &str) -> inbox_mongodb::mongodb::Database {
    let mut options = MongoInbox::parse_url(url).await.unwrap();
    options.server_api = Some(ServerApi::builder().version(ServerApiVersion::V1).strict(true).build());
    MongoInbox::connect_with(options).await.unwrap().database().clone()
}

#[tokio::test]
async fn store_works_with_the_strict_stable_api() {
    for (place, has_checkpoints) in [(Place::new().await, true), (Place::in_cluster().await, false)] {
        let inbox = Inbox::new(MongoInbox::new(strict_database(&place.url).await), "billing").unwrap();
        inbox.setup().await.unwrap();
        let broker = MemoryBroker::with_ack_deadline(HOUR);
        for name in ["a", "b", "a"] {
            broker.publish("orders", name, "");
        }
        let consumer = Consumer::new(broker.clone(), inbox.clone()).backoff(PAUSE, PAUSE);
        let consumer = consumer.in_order_of(|message| message.subject.clone());
        let consumer = consumer.run(async |tx, message| {
            if message.attempt == 1 {
                return Err::<(), BoxError>("the first attempt fails".into());
            }
            Ok(write_effect(tx, &message.original_id).await?)
        });
        let all_done = WAIT.eventually("all are done", async || is_done(&broker, 0, &inbox).await);
        run_during(consumer, all_done).await;
        assert_eq!(place.counts().await.1, 2);

        let health = inbox.store().check().await.unwrap();
        assert!(health.is_healthy(), "{health}");
        assert_eq!(health.findings().is_empty(), has_checkpoints, "{health}");
        if !has_checkpoints {
            assert_says(health, &["Stable API", "without checkpoints"]);
        }
        assert_eq!(inbox.store().groups().await.unwrap(), [inbox.group().clone()]);
        assert_eq!(inbox.store().count_records(inbox.group()).await.unwrap().total, 2);
        assert_eq!(inbox.count_old(HOUR).await.unwrap(), 0);
        assert_eq!(inbox.purge_with(Purge::everything(), |_| ()).await.unwrap(), 2);
    }
}

#[tokio::test]
async fn handler_that_outlasts_a_lowered_lifetime_uses_its_attempts() {
    let server = MongoDb::start_with("--setParameter transactionLifetimeLimitSeconds=1");
    let place = Place::at(server.url("shop")).await;
    let (inbox, broker) = (place.inbox().await, MemoryBroker::with_ack_deadline(HOUR));
    let runs = AtomicU32::new(0);
    broker.publish("orders", "slow", "");
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(2);
    let consumer = consumer.backoff(PAUSE, PAUSE).run(async |tx, _| {
        let run = runs.fetch_add(1, Ordering::SeqCst);
        WAIT.eventually("the server aborts it", async || open_transactions(&place).await == 0)
            .await;
        // The second run leaves it to the commit to notice.
        if run == 1 {
            Ok(())
        } else {
            write_effect(tx, "slow").await
        }
    });
    let is_dead = async || inbox.count_pending().await.unwrap().dead == 1;
    run_during(consumer, WAIT.eventually("it is a dead letter", is_dead)).await;
    assert_eq!(runs.into_inner(), 2);
    let dead = inbox.list_pending(PendingState::Dead, None, 1).await.unwrap();
    assert_says(&dead[0].error, &["transactionLifetimeLimitSeconds is 1", "slow work"]);

    // This client cannot ask the server, and its handler gets the error from the driver.
    let told = MongoInbox::builder(strict_database(&place.url).await).transaction_lifetime(Duration::from_secs(1));
    let told = Inbox::new(told.build().unwrap(), "billing").unwrap();
    let effects = told.store().database().collection("effects");
    let slow = told.process(id("told"), async |tx| {
        let session = tx.session().await?;
        WAIT.eventually("the server aborts it", async || open_transactions(&place).await == 0)
            .await;
        effects.insert_one(doc! {}).session(session).await
    });
    assert_eq!(slow.await.unwrap_err().kind(), ErrorKind::TransactionEnded);
}

/// When its cache is full, the server reports a conflict, as its fail point does here.
#[tokio::test]
async fn large_batch_blames_another_transaction_only_if_there_is_one() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let patient = place.inbox().await;
    let hasty = MongoInbox::builder(place.database.clone()).longest_wait(Duration::from_millis(1));
    let hasty = Inbox::new(hasty.build().unwrap(), "billing").unwrap();
    let message = |name| NewMessage::new(name, vec![0; 600_000]).unwrap();
    let refusal = async || {
        let mut tx = hasty.store().begin().await.unwrap();
        let enqueued = hasty.enqueue_batch(&mut tx, ["a", "b"].map(message)).await;
        enqueued.unwrap_err()
    };

    let mut other = patient.store().begin().await.unwrap();
    patient.enqueue(&mut other, message("b")).await.unwrap();
    let error = refusal().await;
    assert_eq!(error.kind(), ErrorKind::Busy);
    assert_says(error, &["another transaction has held"]);
    patient.store().rollback(other).await.unwrap();

    let full = doc! { "failCommands": ["insert"], "namespace": "shop.inbox_pending", "errorCode": 112 };
    let full = doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": full };
    place.admin(full).await.unwrap();
    let error = refusal().await.to_string();
    assert_says(&error, &["2 messages", "cache", "smaller batches"]);
    assert!(!error.contains("has held"), "{error}");
}
