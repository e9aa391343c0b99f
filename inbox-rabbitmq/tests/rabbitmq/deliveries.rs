//! Delivery counts, acks, nacks and limits.

use std::time::{Duration, Instant};

use inbox_consumer::{Broker, Committed, FetchLimit};
use inbox_rabbitmq::{Queue, RabbitMq};

use crate::support::{KINDS, Orders, WAIT, ack, fetch, header, numbers};

#[tokio::test]
async fn quorum_queue_keeps_messages_through_thirty_lost_connections() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..3).await;
    let broker = orders.broker().await;
    for round in 1..=30 {
        let fetched = fetch(&broker, 3).await;
        assert!(fetched.iter().all(|fetched| fetched.deliveries >= round));
        orders.proxy.cut();
    }
    assert_eq!(orders.rest().await, [0, 1, 2]);
}

#[tokio::test]
async fn broker_that_never_fetches_causes_no_delivery() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..1).await;
    let _idle = orders.broker().await;
    assert_eq!(fetch(&orders.broker().await, 1).await[0].deliveries, 1);
}

#[tokio::test]
async fn only_the_count_of_a_quorum_queue_is_trusted() {
    let expected = [[(1, false), (2, true), (2, true)], [(1, false), (2, false), (3, false)]];
    for (kind, expected) in KINDS.into_iter().zip(expected) {
        let orders = Orders::new(kind).await;
        orders.send(header("x-delivery-count", 77_i64), b"0").await;
        let broker = orders.broker().await;
        for expected in expected {
            let fetched = fetch(&broker, 1).await.remove(0);
            assert_eq!((fetched.deliveries, fetched.is_suspect), expected);
            orders.proxy.cut();
        }
        let unknown = RabbitMq::connect(orders.endpoint.clone(), Queue::existing(&orders.name)).await;
        assert!(fetch(&unknown.unwrap(), 1).await[0].is_suspect);
    }
}

/// Imitates RabbitMQ 4.3 after a redelivery that it counts only in `x-acquired-count`: the producer sets that header,
/// and a classic queue redelivers the message without adding `x-delivery-count`.
#[tokio::test]
async fn acquired_count_is_a_delivery_count_and_no_header() {
    let mut orders = Orders::new(Queue::classic).await;
    orders.queue = Queue::existing_quorum(&orders.name);
    orders.send(header("x-acquired-count", 1_i64), b"0").await;
    let broker = orders.broker().await;
    for deliveries in 1..=2 {
        let fetched = fetch(&broker, 1).await.remove(0);
        assert_eq!((fetched.deliveries, fetched.is_suspect), (deliveries, false));
        assert_eq!(fetched.message.headers.get_bytes("x-acquired-count"), None);
        orders.proxy.cut();
    }
}

#[tokio::test]
async fn forwarded_acquired_count_hides_no_delivery() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send(header("x-acquired-count", 1_i64), b"0").await;
    let broker = orders.broker().await;
    for deliveries in 1..=4 {
        assert!(fetch(&broker, 1).await[0].deliveries >= deliveries);
        orders.proxy.cut();
    }
}

#[tokio::test]
async fn nacks_wait_in_memory_and_do_not_count_towards_the_delivery_limit() {
    const DELAY: Duration = Duration::from_millis(150);
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..1).await;
    let broker = orders.broker().await;
    let mut fetched = fetch(&broker, 1).await.remove(0);
    for deliveries in 2..5 {
        let start = Instant::now();
        broker.nack(&fetched.receipt, DELAY).await.unwrap();
        fetched = fetch(&broker, 1).await.remove(0);
        assert!(start.elapsed() >= DELAY);
        assert_eq!(fetched.deliveries, deliveries);
    }
    orders.proxy.cut();
    assert_eq!(fetch(&broker, 1).await[0].deliveries, 2);
}

#[tokio::test]
async fn acks_cover_no_open_delayed_or_prefetched_message_and_can_be_repeated() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_numbers(0..7).await;
        let broker = orders.broker().await;
        let fetched = fetch(&broker, 6).await;
        broker.nack(&fetched[2].receipt, Duration::MAX).await.unwrap();
        for position in [1, 0, 0, 5, 3, 5] {
            ack(&broker, &fetched[position]).await.unwrap();
        }
        broker.close().await.unwrap();
        assert_eq!(orders.rest().await, [2, 4, 6]);
    }
}

#[tokio::test]
async fn stale_tag_does_not_acknowledge_the_message_that_has_it_now() {
    let orders = Orders::new(Queue::classic).await;
    orders.send_numbers(0..3).await;
    let broker = orders.broker().await.prefetch(2);
    broker.keep_order();
    let stale = fetch(&broker, 2).await.remove(0);
    ack(&broker, &stale).await.unwrap();
    // The third message shows that the ack has arrived.
    fetch(&broker, 1).await;
    orders.proxy.cut();
    let current = fetch(&broker, 2).await;
    assert!(!broker.is_current(&stale.receipt));
    let mixed = [&current[1], &stale].map(|fetched| Committed::for_tests(fetched.receipt.clone()));
    assert!(matches!(broker.ack_batch(mixed.into()).await[..], [Ok(()), Err(_)]));
    broker.close().await.unwrap();
    assert_eq!(orders.rest().await, [1]);
}

#[tokio::test]
async fn prefetch_leaves_the_rest_to_other_consumers() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_numbers(0..4).await;
        let broker = orders.broker().await.prefetch(2);
        fetch(&broker, 2).await;
        assert_eq!(numbers(&fetch(&orders.broker().await, 2).await), [2, 3]);
    }
}

#[tokio::test]
async fn message_beyond_the_byte_limit_comes_in_the_next_fetch() {
    let orders = Orders::new(Queue::classic).await;
    orders.send_numbers(0..5).await;
    let broker = orders.broker().await;
    for number in 0..5 {
        let next = async || {
            broker
                .fetch_within(FetchLimit::new(10, 1))
                .await
                .ok()
                .filter(|all| !all.is_empty())
        };
        assert_eq!(numbers(&WAIT.find(next).await), [number]);
    }
}

#[tokio::test]
async fn many_acks_behind_an_open_delivery_arrive_by_themselves_and_at_the_close() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..101).await;
    let broker = orders.broker().await.prefetch(51);
    fetch(&broker, 1).await;
    for _ in 0..2 {
        let batch = fetch(&broker, 50).await.into_iter();
        let results = broker
            .ack_batch(batch.map(|fetched| Committed::for_tests(fetched.receipt)).collect())
            .await;
        assert!(results.iter().all(Result::is_ok));
    }
    broker.close().await.unwrap();
    assert_eq!(orders.rest().await, [0]);
}
