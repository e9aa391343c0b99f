//! A consumer without a broker.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{ErrorKind, MessageId, NewMessage, Transactions};
use tokio::time::sleep;

use crate::store::{Setup, Store, handle};

const HOUR: Duration = Duration::from_secs(3_600);

fn job(id: &str) -> NewMessage {
    NewMessage::new(id, id).unwrap()
}

#[tokio::test(start_paused = true)]
async fn enqueued_messages_run_once_after_their_delay_and_in_the_order_of_their_key() {
    let setup = Setup::new();
    let mut tx = setup.store().begin().await.unwrap();
    let first = job("first").ordering_key("k").delay(Duration::from_secs(60));
    for message in [
        first,
        job("second").ordering_key("k"),
        job("free"),
        job("free"),
        job("bad"),
    ] {
        setup.inbox.enqueue(&mut tx, message).await.unwrap();
    }
    setup.store().commit(tx).await.unwrap();

    let done = setup.clone();
    let consumer = Consumer::from_store(setup.inbox.clone()).until(async move { done.done().await });
    let counts = consumer.attempts(2).concurrency(4).run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["free", "first", "second"]);
    assert_eq!((counts.failed, counts.dead), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn commit_in_the_same_process_wakes_the_consumer() {
    let setup = Setup::new();
    let webhooks = setup.inbox.for_group("webhooks").unwrap();
    let consumer = tokio::spawn(
        Consumer::from_store(setup.inbox.clone())
            .poll_interval(1_000 * HOUR)
            .run(handle),
    );
    sleep(HOUR).await;

    let slow = webhooks.process(MessageId::new("call").unwrap(), async |tx| {
        let enqueued = setup.inbox.enqueue(tx, job("by the inbox")).await;
        sleep(Duration::from_secs(10)).await;
        enqueued
    });
    assert!(slow.await.unwrap().may_acknowledge());
    sleep(Duration::from_millis(1)).await;
    assert_eq!(setup.store().effects(), ["by the inbox"]);

    // The inbox does not see this commit.
    sleep(HOUR).await;
    let mut tx = setup.store().begin().await.unwrap();
    setup.inbox.enqueue(&mut tx, job("by the driver")).await.unwrap();
    sleep(Duration::from_millis(20)).await;
    setup.store().commit(tx).await.unwrap();
    sleep(Duration::from_millis(60)).await;
    assert_eq!(setup.store().effects(), ["by the inbox", "by the driver"]);
    consumer.abort();
}

#[tokio::test(start_paused = true)]
async fn store_without_pending_messages_is_refused() {
    let run = Consumer::from_store(Setup::with(Store::without_pending()).inbox).run(handle);
    assert_eq!(run.await.unwrap_err().kind(), ErrorKind::Unsupported);
}

#[tokio::test(start_paused = true)]
async fn store_that_cannot_refuse_the_commit_after_a_failed_enqueue_cannot_enqueue() {
    let mut store = Setup::new().store().clone();
    store.counts_enqueues = false;
    let setup = Setup::with(store);
    let mut tx = setup.store().begin().await.unwrap();
    let error = setup.inbox.enqueue(&mut tx, job("a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    let _refused = setup.store().commit(tx).await;
    let mut tx = setup.store().begin().await.unwrap();
    let claim = setup.inbox.try_claim(&mut tx, MessageId::new("a").unwrap()).await;
    assert!(claim.unwrap().is_new());
}
