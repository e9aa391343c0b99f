//! Operators pause a group.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{ErrorKind, Inbox, MemoryInbox, Message, NewMessage, Transactions};
use tokio::time::sleep;

use crate::order::key;
use crate::store::{Effects, Setup, Tx, handle};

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

#[tokio::test(start_paused = true)]
async fn no_handler_starts_once_the_status_says_paused() {
    const MESSAGES: usize = 400;
    for (batch, is_enqueued) in [(1, false), (5, false), (1, true), (5, true)] {
        let (store, broker) = (MemoryInbox::with_state(Effects::new()), MemoryBroker::new());
        let inbox = Inbox::new(store.clone(), "billing").unwrap();
        let ids: Vec<_> = (0..MESSAGES).map(|n| format!("{} {n:03}", n % 3)).collect();
        let mut tx = store.begin().await.unwrap();
        for id in &ids {
            if is_enqueued {
                let message = NewMessage::new(id, &**id).unwrap().ordering_key(&id[..1]);
                inbox.enqueue(&mut tx, message).await.unwrap();
            } else {
                broker.publish("orders", id, &**id);
            }
        }
        store.commit(tx).await.unwrap();
        let consumer = Consumer::new(broker, inbox.clone()).in_order_of(key);
        let (status, starts) = (consumer.status(), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&starts);
        let slow = async move |tx: &mut Tx, message: &Message| {
            counted.fetch_add(1, Ordering::Relaxed);
            sleep(SECOND / 3).await;
            handle(tx, message).await
        };
        let running = tokio::spawn(consumer.concurrency(8).batch(batch).run(slow));
        sleep(3 * SECOND).await;
        inbox.pause().await.unwrap();
        while status.get() != Status::Paused {
            sleep(SECOND / 100).await;
        }
        let before = starts.load(Ordering::Relaxed);
        sleep(40 * SECOND).await;
        assert_eq!(starts.load(Ordering::Relaxed), before, "{batch}, {is_enqueued}");
        assert!(
            before < 60,
            "{before} handlers, although only running batches should finish"
        );
        assert_eq!(inbox.count_pending().await.unwrap().running, 0);

        inbox.resume().await.unwrap();
        sleep(60 * SECOND).await;
        let (mut effects, mut expected) = (store.state(Clone::clone), ids);
        // This keeps the order within each key.
        effects.sort_by_key(|effect| effect.as_bytes()[0]);
        expected.sort();
        assert_eq!((effects, starts.load(Ordering::Relaxed)), (expected, MESSAGES));
        running.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn pause_returns_taken_messages_to_the_store_without_an_attempt() {
    let store = MemoryInbox::with_state(Effects::new());
    let inbox = Inbox::new(store.clone(), "billing").unwrap();
    let mut tx = store.begin().await.unwrap();
    for id in (0..20).map(|n| n.to_string()) {
        inbox
            .enqueue(&mut tx, NewMessage::new(&id, &*id).unwrap())
            .await
            .unwrap();
    }
    store.commit(tx).await.unwrap();
    let consumer = Consumer::from_store(inbox.clone()).concurrency(4);
    let _running = tokio::spawn(consumer.run(async |tx: &mut Tx, message: &Message| {
        assert_eq!(message.attempt, 1);
        sleep(10 * SECOND).await;
        handle(tx, message).await
    }));
    sleep(SECOND).await;
    assert_eq!(inbox.count_pending().await.unwrap().running, 8);
    inbox.pause().await.unwrap();
    sleep(60 * SECOND).await;
    let pending = inbox.count_pending().await.unwrap();
    assert_eq!((store.state(Vec::len), pending.running, pending.waiting), (4, 0, 16));
    inbox.resume().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(store.state(Vec::len), 20);
}
