//! Operators pause a group.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{ErrorKind, Inbox, MemoryInbox, NewMessage, Transactions};
use tokio::time::sleep;

use crate::store::{Effects, Setup, handle};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn pause_stops_running_and_new_consumers_until_it_ends() {
    let (store, broker) = (MemoryInbox::with_state(Effects::new()), MemoryBroker::new());
    let inbox = || Inbox::new(store.clone(), "billing").unwrap();
    let start = || {
        let consumer = Consumer::new(broker.clone(), inbox());
        (consumer.status(), tokio::spawn(consumer.run(handle)))
    };
    let (operator, running) = (inbox(), start());
    sleep(SECOND).await;
    assert_eq!(
        (operator.pause().await.unwrap(), operator.pause().await.unwrap()),
        (true, false)
    );
    sleep(2 * SECOND).await;

    broker.publish("orders", "delivered", "delivered");
    let mut tx = store.begin().await.unwrap();
    operator
        .enqueue(&mut tx, NewMessage::new("enqueued", "enqueued").unwrap())
        .await
        .unwrap();
    store.commit(tx).await.unwrap();
    let new = start();
    sleep(60 * SECOND).await;
    assert_eq!(
        (store.state(Vec::len), running.0.get(), new.0.get()),
        (0, Status::Paused, Status::Paused)
    );
    assert!(operator.paused_since().await.unwrap().is_some());
    let health = operator.check().await.unwrap();
    assert!(health.findings().iter().any(|found| found.problem.contains("paused")));
    assert_eq!(operator.for_group("other").unwrap().paused_since().await.unwrap(), None);

    assert_eq!(
        (operator.resume().await.unwrap(), operator.resume().await.unwrap()),
        (true, false)
    );
    sleep(3 * SECOND).await;
    assert_eq!((store.state(Vec::len), new.0.get()), (2, Status::Working));
}

#[tokio::test]
async fn store_without_checkpoints_says_that_it_cannot_pause() {
    let inbox = Setup::new().inbox;
    assert_eq!(inbox.pause().await.unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(inbox.paused_since().await.unwrap(), None);
}
