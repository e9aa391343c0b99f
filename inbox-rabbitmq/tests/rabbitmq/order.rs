//! Several ordered consumers on one queue.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use inbox_consumer::{Broker, Consumer};
use inbox_core::{BoxError, Inbox, MemoryInbox};
use inbox_rabbitmq::lapin::BasicProperties;
use inbox_rabbitmq::lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
use inbox_rabbitmq::lapin::types::FieldTable;
use inbox_rabbitmq::{Queue, RabbitMq};
use inbox_test_support::Logs;
use tokio::time::{sleep, timeout};

use crate::support::{KINDS, Orders, PATIENCE, WAIT, ack, assert_says, fetch, number, numbers};

#[tokio::test]
async fn one_of_several_simultaneous_consumers_gets_everything_and_the_next_takes_over() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        let mut brokers = join_all((0..4).map(|_| orders.broker())).await;
        for broker in &brokers {
            broker.keep_order();
        }
        try_join_all(brokers.iter().map(|broker| broker.fetch(1)))
            .await
            .unwrap();
        orders.send_numbers(0..5).await;
        while !brokers.is_empty() {
            let (active, first) = WAIT
                .find(async || {
                    let all = try_join_all(brokers.iter().map(|broker| broker.fetch(1)))
                        .await
                        .unwrap();
                    all.into_iter().enumerate().find(|(_, fetched)| !fetched.is_empty())
                })
                .await;
            let active = brokers.remove(active);
            assert_eq!(numbers(&first), [0]);
            assert_eq!(numbers(&fetch(&active, 4).await), [1, 2, 3, 4]);
            if brokers.len() == 2 {
                active.close().await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn keys_stay_in_order_while_three_consumers_lose_their_connections() {
    const MESSAGES: u32 = 150;
    const KEYS: u32 = 5;
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_numbers(0..MESSAGES).await;
        let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
        let calls = AtomicU32::new(0);
        let consume = async |broker: RabbitMq| {
            let seen = inbox.clone();
            let done = async move {
                while seen.store().state(Vec::len) < MESSAGES as usize {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            let consumer = Consumer::new(broker.prefetch(50), inbox.clone())
                .until(done)
                .concurrency(4);
            let consumer = consumer.in_order_of(|message| (number(message) % KEYS).to_string());
            let run = consumer.run(async |tx, message| {
                if calls.fetch_add(1, Ordering::Relaxed) % 40 == 20 {
                    orders.proxy.cut();
                }
                let number = number(message);
                sleep(Duration::from_millis((number % 7).into())).await;
                tx.apply(move |all| all.push(number));
                Ok::<_, BoxError>(())
            });
            assert_eq!(run.await.unwrap().out_of_order, 0);
        };
        let brokers = join_all((0..3).map(|_| orders.broker())).await;
        timeout(PATIENCE, join_all(brokers.into_iter().map(consume)))
            .await
            .unwrap();
        let mut lists = [inbox.store().state(Vec::clone), (0..MESSAGES).collect()];
        for list in &mut lists {
            list.sort_by_key(|number| number % KEYS);
        }
        assert_eq!(lists[0], lists[1]);
    }
}

#[tokio::test]
async fn default_prefetch_keeps_the_order_whatever_the_size_of_the_first_fetch() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..110).await;
    for size in [110, 1] {
        let broker = orders.broker().await;
        broker.keep_order();
        fetch(&broker, size).await;
    }
    assert_eq!(orders.rest().await, (0..110).collect::<Vec<_>>());
}

#[tokio::test]
async fn messages_that_are_overtaken_after_a_lower_prefetch_are_reported() {
    let kept = [(0, false), (1, false), (2, false), (3, false), (4, false)];
    let overtaken = [(2, false), (3, false), (0, true), (1, true), (4, false)];
    for (kind, expected) in KINDS.into_iter().zip([kept, overtaken]) {
        for description in [kind, Queue::existing] {
            let orders = Orders::new(kind).await;
            orders.send_numbers(0..5).await;
            for prefetch in [4, 2] {
                let broker = orders.broker().await.prefetch(prefetch);
                broker.keep_order();
                let fetched = fetch(&broker, prefetch.into()).await;
                assert!(fetched.iter().all(|fetched| !fetched.is_out_of_order));
            }
            let broker = RabbitMq::connect(orders.endpoint.clone(), description(orders.name.clone())).await;
            let broker = broker.unwrap().prefetch(2);
            broker.keep_order();
            let mut seen = Vec::new();
            for _ in expected {
                let fetched = fetch(&broker, 1).await.remove(0);
                seen.push((number(&fetched.message), fetched.is_out_of_order));
                ack(&broker, &fetched).await.unwrap();
            }
            assert_eq!(seen, expected);
        }
    }
}

#[tokio::test]
async fn redelivery_is_not_reported_without_ordering_keys() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..2).await;
    let (leaving, staying) = (orders.broker().await.prefetch(1), orders.broker().await);
    fetch(&leaving, 1).await;
    assert_eq!(numbers(&fetch(&staying, 1).await), [1]);
    drop(leaving);
    assert!(!fetch(&staying, 1).await[0].is_out_of_order);
}

/// RabbitMQ 4.3 cancels a consumer that is too slow. Every version does so when the queue is deleted.
#[tokio::test]
async fn standby_takes_over_from_a_cancelled_consumer_that_fetches_no_more() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        let (cancelled, standby) = (orders.broker().await, orders.broker().await);
        cancelled.keep_order();
        standby.keep_order();
        orders.send_numbers(0..1).await;
        let held = fetch(&cancelled, 1).await.remove(0);
        orders.delete().await;
        // If the queue were back first, the server would move the subscription to it instead of cancelling it.
        WAIT.find(async || (!cancelled.is_current(&held.receipt)).then_some(()))
            .await;
        orders.queue.declare(&orders.endpoint).await.unwrap();
        orders.send_numbers(1..2).await;
        assert_eq!(numbers(&fetch(&standby, 1).await), [1]);
    }
}

/// Quorum queues have priorities since RabbitMQ 4.
#[tokio::test]
async fn priorities_are_reported_exactly_if_the_queue_obeys_them() {
    let with_priorities: fn(String) -> Queue = |name| Queue::classic(name).argument("x-max-priority", 9);
    for (kind, obeys) in [
        (with_priorities, Some(true)),
        (Queue::classic, Some(false)),
        (Queue::quorum, None),
    ] {
        let orders = Orders::new(kind).await;
        let (logs, _collecting) = Logs::warnings();
        orders.send_numbers(0..4).await;
        for number in ["4", "5", "6", "7"] {
            let properties = BasicProperties::default().with_message_id(number.into());
            orders.send(properties.with_priority(9), number.as_bytes()).await;
        }
        let broker = orders.broker().await;
        broker.keep_order();
        let fetched = fetch(&broker, 8).await;
        let is_mixed = !numbers(&fetched).is_sorted();
        assert_eq!(is_mixed, obeys.unwrap_or(is_mixed));
        assert_eq!(fetched.iter().any(|fetched| fetched.is_out_of_order), is_mixed);
        assert_eq!(
            logs.count_lines(&["code=rabbitmq_mixed_priorities"]),
            usize::from(is_mixed)
        );
    }
}

#[tokio::test]
async fn consumer_without_ordering_keys_is_an_outage_for_one_with_them() {
    let orders = Orders::new(Queue::classic).await;
    let (other, ordered) = (orders.broker().await, orders.broker().await);
    ordered.keep_order();
    orders.send_numbers(0..1).await;
    fetch(&other, 1).await;
    let error = ordered.fetch(1).await.unwrap_err();
    assert!(error.is_retryable());
    assert_says(&error, "does not take turns");
    other.close().await.unwrap();
    assert_eq!(numbers(&fetch(&ordered, 1).await), [0]);
}

/// A cluster of RabbitMQ 4.2 keeps the lock of a node that is down.
#[tokio::test]
async fn lock_without_a_consumer_is_an_outage() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..1).await;
    let lock = format!("{}.inbox-lock", orders.name);
    let exclusive = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let held = orders
        .channel
        .queue_declare(lock.as_str().into(), exclusive, FieldTable::default());
    held.await.unwrap();

    let broker = orders.broker().await;
    broker.keep_order();
    let is_about_lock = |error: &inbox_core::Error| error.details().contains("another connection holds");
    let error = WAIT
        .find(async || broker.fetch(1).await.err().filter(is_about_lock))
        .await;
    assert!(error.is_retryable());
    assert!(broker.fetch(1).await.is_err(), "the outage lasts");

    let released = orders
        .channel
        .queue_delete(lock.as_str().into(), QueueDeleteOptions::default());
    released.await.unwrap();
    assert_eq!(numbers(&fetch(&broker, 1).await), [0]);
}
