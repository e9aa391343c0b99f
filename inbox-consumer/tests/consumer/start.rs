//! Mistakes that a consumer sees when it starts.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{ErrorKind, Inbox, NewMessage, Result, Transactions};
use inbox_test_support::warnings;
use tokio::time::sleep;

use crate::store::{Setup, Store, handle};

const MINUTE: Duration = Duration::from_secs(60);

async fn send(outbox: &Outbox<Store>) {
    let store = outbox.inbox().store();
    let mut tx = store.begin().await.unwrap();
    let message = NewMessage::new("invoice-17", "").unwrap().subject("invoices");
    outbox.send(&mut tx, message).await.unwrap();
    store.commit(tx).await.unwrap();
}

async fn publish(outbox: &Outbox<Store>) -> u64 {
    let relay = outbox.relay(MemoryBroker::new()).until(sleep(MINUTE));
    relay.run().await.unwrap().processed
}

/// Runs a consumer that shares only the store, like one in another process.
async fn intrude(setup: &Setup) -> Result<()> {
    let inbox = Inbox::new(setup.store().clone(), "billing-outbox")?;
    let consumer = Consumer::new(MemoryBroker::new(), inbox).until(sleep(MINUTE));
    consumer.run(handle).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn consumer_refuses_the_group_of_an_outbox() {
    let setup = Setup::new();
    let outbox = Outbox::new(&setup.inbox).unwrap();
    send(&outbox).await;
    assert_eq!(intrude(&setup).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(publish(&outbox).await, 1);
    assert_eq!(intrude(&setup).await.unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test(start_paused = true)]
async fn consumer_that_was_there_first_leaves_the_messages_of_an_outbox() {
    let setup = Setup::new();
    let outbox = Outbox::new(&setup.inbox).unwrap();
    let later = async {
        sleep(MINUTE / 2).await;
        send(&outbox).await;
    };
    assert_eq!(
        tokio::join!(intrude(&setup), later).0.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    assert_eq!(publish(&outbox).await, 1);
}

#[tokio::test(start_paused = true)]
async fn name_of_an_outbox_alone_only_warns() {
    let run = async { intrude(&Setup::new()).await.unwrap() };
    assert_eq!(warnings("code=group_named_like_outbox", run).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn pool_below_the_concurrency_is_logged() {
    for (workers, expected) in [(10, 0), (16, 1)] {
        let run = async {
            let consumer = Setup::new().consumer().concurrency(workers);
            consumer.until(sleep(MINUTE)).run(handle).await.unwrap();
        };
        assert_eq!(warnings("code=pool_too_small", run).await.len(), expected);
    }
}
