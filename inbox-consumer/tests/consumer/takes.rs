//! When a consumer asks for messages, and for how many. The clock is simulated.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, Inbox, Message, NewMessage, Transactions};
use inbox_test_support::OneMessage;
use tokio::time::{Instant, sleep};

use crate::outbox::{Answer, Scripted, drain, event, outbox_with};
use crate::store::{Setup, Store, Tx, handle};

const SECOND: Duration = Duration::from_secs(1);

/// Enqueues through an unrelated inbox, as another process does.
pub(crate) async fn enqueue_elsewhere(store: &Store, id: &str) {
    let (inbox, mut tx) = (
        Inbox::new(store.clone(), "billing").unwrap(),
        store.begin().await.unwrap(),
    );
    inbox.enqueue(&mut tx, NewMessage::new(id, id).unwrap()).await.unwrap();
    store.commit(tx).await.unwrap();
}

fn largest_take(store: &Store) -> usize {
    store.takes.lock().unwrap().iter().copied().max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn notification_wakes_the_consumer_also_after_an_outage() {
    let setup = Setup::new();
    let consumer = tokio::spawn(
        Consumer::from_store(setup.inbox.clone())
            .poll_interval(9_999 * SECOND)
            .run(handle),
    );
    sleep(SECOND).await;
    setup.store().set_down(true);
    setup.store().notifications.notify_waiters();
    sleep(SECOND / 10).await;
    setup.store().set_down(false);
    sleep(60 * SECOND).await;

    enqueue_elsewhere(setup.store(), "a").await;
    setup.store().notifications.notify_waiters();
    sleep(SECOND / 1_000).await;
    assert_eq!(setup.store().effects(), ["a"]);
    consumer.abort();
}

#[tokio::test(start_paused = true)]
async fn poll_follows_the_traffic() {
    let setup = Setup::new();
    let consumer = tokio::spawn(Consumer::from_store(setup.inbox.clone()).run(handle));
    for number in 1..=30 {
        enqueue_elsewhere(setup.store(), &number.to_string()).await;
        sleep(SECOND / 20).await;
        assert!(number < 10 || setup.store().effects().len() == number, "{number}");
        sleep(SECOND / 5).await;
    }
    sleep(60 * SECOND).await;
    setup.store().takes.lock().unwrap().clear();
    sleep(10 * SECOND).await;
    assert!((19..=21).contains(&setup.store().takes.lock().unwrap().len()));
    consumer.abort();
}

#[tokio::test(start_paused = true)]
async fn relay_takes_the_messages_of_a_dead_one_together() {
    let outbox = outbox_with((0..80).map(|n| event(n.to_string()))).await;
    let store = outbox.inbox().store();
    assert_eq!(store.take(outbox.inbox().group(), 80, SECOND).await.unwrap().len(), 80);
    sleep(2 * SECOND).await;
    drain(&outbox, &Scripted::new(|_, _| Answer::Confirms)).await;
    assert!(store.takes.lock().unwrap().iter().filter(|taken| **taken > 0).count() <= 11);
}

#[tokio::test(start_paused = true)]
async fn takes_are_limited_in_bytes() {
    let large = |n: usize| {
        NewMessage::new(n.to_string(), vec![0; 500_000])
            .unwrap()
            .subject("large")
    };
    let (outbox, broker) = (
        outbox_with((0..60).map(large)).await,
        Scripted::new(|_, _| Answer::Confirms),
    );
    outbox.relay(broker.clone()).until(sleep(SECOND)).run().await.unwrap();
    assert_eq!((broker.ids().len(), largest_take(outbox.inbox().store())), (60, 9));
}

async fn work(tx: &mut Tx, message: &Message) -> Result<(), BoxError> {
    sleep(
        SECOND
            / if message.payload.starts_with(b"fast") {
                1_000
            } else {
                20
            },
    )
    .await;
    handle(tx, message).await
}

#[tokio::test(start_paused = true)]
async fn only_fast_workers_get_large_takes() {
    for (speed, sizes) in [("fast", 64..129), ("slow", 1..5)] {
        let setup = Setup::new();
        for number in 0..300 {
            enqueue_elsewhere(setup.store(), &format!("{speed} {number}")).await;
        }
        setup.consumer().concurrency(4).run(work).await.unwrap();
        assert!(sizes.contains(&largest_take(setup.store())), "{speed}");
    }
}

#[tokio::test(start_paused = true)]
async fn prefetch_limits_the_takes_of_fast_workers_only_if_it_is_small() {
    for (prefetch, sizes) in [(1_000, 64..129), (20, 5..15), (0, 1..5)] {
        let setup = Setup::new();
        for number in 0..300 {
            enqueue_elsewhere(setup.store(), &format!("fast {number}")).await;
        }
        setup
            .consumer()
            .concurrency(4)
            .prefetch(prefetch)
            .run(work)
            .await
            .unwrap();
        assert!(sizes.contains(&largest_take(setup.store())), "{prefetch}");
    }
}

#[tokio::test(start_paused = true)]
async fn runs_of_one_key_leave_no_worker_idle() {
    let setup = Setup::new();
    setup.publish((0..640).map(|n| format!("{} {n}", n / 20)));
    let started = Instant::now();
    setup
        .consumer()
        .in_order_of(crate::order::key)
        .concurrency(16)
        .run(work)
        .await
        .unwrap();
    // 16 busy workers need 2 s, and two need 16 s.
    assert!(started.elapsed() < 5 * SECOND / 2, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn lone_message_starts_before_the_next_take_but_does_not_hold_it_up() {
    let setup = Setup::new();
    let (store, consumer) = (setup.store(), Consumer::from_store(setup.inbox.clone()));
    let consumer = tokio::spawn(consumer.concurrency(2).poll_interval(9_999 * SECOND).run(work));
    sleep(SECOND).await;
    store.takes.lock().unwrap().clear();

    enqueue_elsewhere(store, "slow").await;
    setup.inbox.wake_consumers();
    sleep(SECOND / 1_000).await;
    assert_eq!(*store.takes.lock().unwrap(), [1]);

    enqueue_elsewhere(store, "fast").await;
    sleep(SECOND / 200).await;
    assert_eq!(store.effects(), ["fast"]);
    consumer.abort();
}

#[tokio::test(start_paused = true)]
async fn notification_for_one_message_costs_one_take_and_an_early_poll() {
    let setup = Setup::new();
    let (store, consumer) = (setup.store(), Consumer::from_store(setup.inbox.clone()));
    tokio::spawn(consumer.concurrency(2).poll_interval(9_999 * SECOND).run(work));
    sleep(SECOND).await;
    store.takes.lock().unwrap().clear();

    enqueue_elsewhere(store, "announced").await;
    store.notifications.notify_waiters();
    sleep(SECOND / 5).await;
    assert_eq!(*store.takes.lock().unwrap(), [1]);

    enqueue_elsewhere(store, "fast").await;
    sleep(SECOND / 15).await;
    assert_eq!(store.effects(), ["announced", "fast"]);
}

#[tokio::test(start_paused = true)]
async fn one_notification_is_enough_for_messages_that_no_take_returns_together() {
    for obstacle in ["key", "limit", "bytes", "interrupted"] {
        let setup = Setup::new();
        let (store, consumer) = (setup.store(), Consumer::from_store(setup.inbox.clone()));
        let consumer = match obstacle {
            "limit" => consumer.concurrency(1),
            "bytes" => consumer.concurrency(2).prefetch_bytes(8),
            _ => consumer.concurrency(2),
        };
        tokio::spawn(consumer.poll_interval(9_999 * SECOND).run(handle));
        sleep(SECOND).await;

        let elsewhere = Inbox::new(store.clone(), "billing").unwrap();
        let mut tx = store.begin().await.unwrap();
        for id in ["first", "second"] {
            let mut message = NewMessage::new(id, id).unwrap();
            message.ordering_key = (obstacle == "key").then(|| "customer".into());
            elsewhere.enqueue(&mut tx, message).await.unwrap();
        }
        store.commit(tx).await.unwrap();
        if obstacle == "interrupted" {
            store.take(elsewhere.group(), 1, SECOND).await.unwrap();
            sleep(2 * SECOND).await;
        }
        store.notifications.notify_waiters();
        sleep(SECOND / 100).await;
        let mut effects = store.effects();
        if obstacle == "interrupted" {
            // The interrupted message has to record its start first.
            effects.sort();
        }
        assert_eq!(effects, ["first", "second"], "{obstacle}");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_gets_large_takes_unless_its_broker_is_slow() {
    for (delay, sizes) in [(SECOND / 20, 201..=300), (SECOND / 4, 1..=100)] {
        let outbox = outbox_with((0..1_500).map(|n| event(n.to_string()))).await;
        let broker = Scripted::new(|_, _| Answer::Confirms).answering_after(delay);
        let relay = outbox.relay(broker).batch(50).until(sleep(10 * SECOND));
        assert_eq!(relay.run().await.unwrap().processed, 1_500);
        let largest = largest_take(outbox.inbox().store());
        assert!(sizes.contains(&largest), "{largest} with {delay:?}");
    }
}

/// Returns the longest time in the next five minutes in which the broker gets no message.
async fn longest_pause(broker: &Scripted) -> Duration {
    let (mut longest, mut pause) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..300 {
        let before = broker.ids().len();
        sleep(SECOND).await;
        pause = if broker.ids().len() == before {
            pause + SECOND
        } else {
            Duration::ZERO
        };
        longest = longest.max(pause);
    }
    longest
}

#[tokio::test(start_paused = true)]
async fn takes_shrink_until_a_slow_store_answers_in_time_and_grow_when_it_recovers() {
    let outbox = outbox_with((0..3_000).map(|n| event(n.to_string()))).await;
    let (store, broker) = (outbox.inbox().store(), Scripted::new(|_, _| Answer::Confirms));
    *store.time_per_message.lock().unwrap() = SECOND;
    let relay = tokio::spawn(outbox.relay(broker.clone()).run());
    sleep(600 * SECOND).await;
    assert!(broker.ids().len() > 450, "{} are published", broker.ids().len());

    *store.time_per_message.lock().unwrap() = Duration::ZERO;
    sleep(60 * SECOND).await;
    assert_eq!(broker.ids().len(), 3_000);
    assert!(largest_take(store) >= 500);
    relay.abort();
}

/// A take has 15 s. The store is slow from the start, or becomes so while the takes are large.
#[tokio::test(start_paused = true)]
async fn slow_store_costs_a_relay_at_most_one_time_limit() {
    for (time_per_message, longest) in [(SECOND / 5, 7 * SECOND), (SECOND / 1_000, 20 * SECOND)] {
        let outbox = outbox_with((0..6_000).map(|n| event(n.to_string()))).await;
        let (store, broker) = (outbox.inbox().store(), Scripted::new(|_, _| Answer::Confirms));
        *store.time_per_message.lock().unwrap() = time_per_message;
        let relay = tokio::spawn(outbox.relay(broker.clone()).run());
        sleep(SECOND).await;
        *store.time_per_message.lock().unwrap() = SECOND / 5;
        let pause = longest_pause(&broker).await;
        assert!(pause <= longest, "{pause:?} after {time_per_message:?}");
        relay.abort();
    }
}
