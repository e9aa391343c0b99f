//! Tests of shutdowns, restarts and deadlines.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_consumer::{BrokerEvent, Consumer, MemoryBroker};
use inbox_core::{BoxError, Inbox, MemoryInbox, Message, PendingState};
use tokio::time::Instant;

use crate::store::{Setup, Tx, handle, write};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn clean_restarts_do_not_count_as_attempts() {
    let setup = Setup::new();
    setup.publish(["slow", "waits", "bad"]);
    for _restart in 0..20 {
        let consumer = setup
            .consumer()
            .shutdown_timeout(SECOND)
            .until(tokio::time::sleep(SECOND));
        let counts = consumer.run(async |_tx: &mut Tx, _message: &Message| {
            tokio::time::sleep(3600 * SECOND).await;
            Ok::<_, BoxError>(())
        });
        assert_eq!(counts.await.unwrap().failed, 0);
        tokio::time::sleep(SECOND).await;
    }
    let counts = setup.consumer().attempts(2).run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.failed, counts.dead), (2, 2, 1), "{counts:?}");
    assert_eq!(setup.find("bad").await.unwrap().message.attempt, 2);
}

#[tokio::test(start_paused = true)]
async fn shutdown_finishes_running_handlers_and_returns_other_messages() {
    let setup = Setup::new();
    setup.publish(["one", "two", "three"]);
    let consumer = setup.consumer().until(tokio::time::sleep(SECOND));
    let start = Instant::now();
    let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
        tokio::time::sleep(5 * SECOND).await;
        write(tx, message);
        Ok::<_, BoxError>(())
    });
    let counts = counts.await.unwrap();
    assert!(start.elapsed() < 12 * SECOND, "{:?}", start.elapsed());
    assert!((1..=2).contains(&counts.processed), "{counts:?}");
    let returned = setup
        .broker
        .events()
        .iter()
        .filter(|(_, event)| *event == BrokerEvent::Nacked(Duration::ZERO))
        .count();
    assert_eq!(
        setup.broker.unacknowledged(),
        3 - usize::try_from(counts.processed).unwrap()
    );
    assert!(returned <= 1);
}

#[tokio::test(start_paused = true)]
async fn shutdown_can_wait_without_a_limit() {
    let setup = Setup::new();
    setup.publish(["slow"]);
    let consumer = setup.consumer().shutdown_timeout(Duration::MAX);
    let counts = consumer
        .until(tokio::time::sleep(SECOND))
        .run(async |tx: &mut Tx, message: &Message| {
            tokio::time::sleep(50 * SECOND).await;
            write(tx, message);
            Ok::<_, BoxError>(())
        });
    assert_eq!(counts.await.unwrap().processed, 1);
}

/// Even if the store is unavailable and a handler hangs.
#[tokio::test(start_paused = true)]
async fn shutdown_takes_no_longer_than_its_timeout() {
    for is_down in [false, true] {
        let setup = Setup::new();
        setup.publish(["one"]);
        let store = setup.store().clone();
        let shutdown = async move {
            tokio::time::sleep(SECOND).await;
            store.set_down(is_down);
        };
        let start = Instant::now();
        let consumer = setup.consumer().shutdown_timeout(2 * SECOND).until(shutdown);
        consumer
            .run(async |_tx, _message| std::future::pending::<Result<(), BoxError>>().await)
            .await
            .unwrap();
        assert!(
            start.elapsed() <= 3 * SECOND + Duration::from_millis(10),
            "{:?}",
            start.elapsed()
        );
        assert_eq!(
            setup.broker.events().last().unwrap().1,
            BrokerEvent::Nacked(Duration::ZERO)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_retry_does_not_count_as_an_attempt() {
    let setup = Setup::new();
    setup.publish(["bad"]);
    let first = setup.consumer().until(tokio::time::sleep(Duration::from_millis(200)));
    first.run(handle).await.unwrap();
    assert_eq!(setup.find("bad").await.unwrap().message.attempt, 1);
    for _restart in 0..10 {
        let consumer = setup
            .consumer()
            .shutdown_timeout(SECOND)
            .until(tokio::time::sleep(5 * SECOND));
        consumer
            .run(async |_tx, _message| std::future::pending::<Result<(), BoxError>>().await)
            .await
            .unwrap();
        tokio::time::sleep(SECOND).await;
        let pending = setup.find("bad").await.unwrap();
        assert_eq!((pending.state, pending.message.attempt), (PendingState::Waiting, 1));
    }
}

/// Programs often end right after their consumer, and with them all tasks in the background.
#[test]
fn cancelled_retry_is_back_in_the_store_when_the_consumer_ends() {
    let runtime = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().start_paused(true).build().unwrap()
    };
    let setup = Setup::new();
    setup.publish(["bad"]);
    runtime().block_on(async {
        let first = setup.consumer().until(tokio::time::sleep(Duration::from_millis(200)));
        first.run(handle).await.unwrap();
        let second = setup.consumer().until(tokio::time::sleep(5 * SECOND));
        let hangs = async |_: &mut Tx, _: &Message| std::future::pending::<Result<(), BoxError>>().await;
        second.shutdown_timeout(SECOND).run(hangs).await.unwrap();
    });
    let pending = runtime().block_on(setup.find("bad")).unwrap();
    assert_eq!((pending.state, pending.message.attempt), (PendingState::Waiting, 1));
}

#[tokio::test(start_paused = true)]
async fn deadline_is_extended_until_the_message_is_processed() {
    let setup = Setup::new();
    setup.publish(["one", "two", "three"]);
    let counts = setup
        .consumer()
        .handler_timeout(1000 * SECOND)
        .run(async |tx: &mut Tx, message: &Message| {
            tokio::time::sleep(300 * SECOND).await;
            write(tx, message);
            Ok::<_, BoxError>(())
        });
    assert_eq!(counts.await.unwrap().processed, 3);
    assert!((0..3).all(|position| setup.deliveries(position) == 1));
}

/// This requires a runtime with another thread.
#[test]
fn deadline_is_extended_while_a_handler_blocks_its_thread() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(3)
        .enable_all()
        .build()
        .unwrap();
    let broker = MemoryBroker::with_ack_deadline(Duration::from_millis(600));
    let drained = broker.clone();
    broker.publish("orders", "blocks", "");
    let runs = std::sync::Arc::new(AtomicU32::new(0));
    let counted = std::sync::Arc::clone(&runs);
    runtime.block_on(async move {
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let consumer = Consumer::new(broker.clone(), inbox).until(async move { drained.drained().await });
        let running = tokio::spawn(consumer.run(async move |_tx, _message| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(2_500));
            Ok::<_, BoxError>(())
        }));
        running.await.unwrap().unwrap();
        let extended = broker
            .events()
            .iter()
            .filter(|(_, event)| *event == BrokerEvent::Extended)
            .count();
        assert!(extended >= 4, "{:?}", broker.events());
    });
    assert_eq!(runs.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn shutdown_finishes_a_batch_that_needs_more_transactions() {
    let setup = Setup::new();
    setup.publish(["one", "bad", "not begun"]);
    let consumer = setup.consumer().batch(2).attempts(1).until(tokio::time::sleep(SECOND));
    let counts = consumer.run(async |tx: &mut Tx, message: &Message| {
        tokio::time::sleep(2 * SECOND).await;
        handle(tx, message).await
    });
    let counts = counts.await.unwrap();
    assert_eq!(
        (counts.processed, counts.dead, setup.broker.unacknowledged()),
        (1, 1, 1)
    );
}
