//! Ids and headers, also from another client.

use std::time::Duration;

use inbox_consumer::{Broker, Consumer, IdSource};
use inbox_core::{BoxError, ErrorKind, Inbox, MemoryInbox, PendingState};
use inbox_rabbitmq::lapin::BasicProperties;
use inbox_rabbitmq::lapin::types::AMQPValue;
use inbox_rabbitmq::{EXCHANGE_HEADER, Queue};
use tokio::time::{sleep, timeout};

use crate::support::{KINDS, Orders, PATIENCE, ack, assert_says, fetch, header, number, publish};

#[tokio::test]
async fn orders_from_pika_give_the_right_total_and_leave_an_empty_queue() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        orders.send_with_pika("orders");
        let inbox = Inbox::new(MemoryInbox::with_state(0), "billing").unwrap();
        let consumer = Consumer::new(orders.broker().await, inbox.clone());
        let counts = consumer.counts();
        let done = async move {
            while counts.get().processed + counts.get().duplicates + counts.get().dead < 222 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let run = consumer
            .batch(10)
            .concurrency(4)
            .shutdown_timeout(PATIENCE)
            .until(done)
            .run(async |tx, message| {
                let number = number(message);
                tx.apply(move |total| *total += number);
                Ok::<_, BoxError>(())
            });
        let counts = timeout(PATIENCE, run).await.unwrap().unwrap();
        assert_eq!((counts.processed, counts.duplicates), (200, 20));
        assert_eq!(inbox.store().state(|total| *total), (0..200).sum::<u32>());
        let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
        assert_eq!(dead.len(), 2);
        assert!(dead.iter().all(|dead| dead.error.contains("no property message_id")));
        assert_eq!(orders.rest().await, [0_u32; 0]);
    }
}

#[tokio::test]
async fn properties_and_typed_headers_from_pika_become_headers() {
    let orders = Orders::new(Queue::classic).await;
    orders.send_with_pika("headers");
    let message = fetch(&orders.broker().await, 1).await.remove(0).message;
    let expected: [(&str, &[u8]); 10] = [
        ("Amqp-Message-Id", b"order-17"),
        ("Amqp-Content-Type", b"text/plain"),
        ("Amqp-Timestamp", b"1700000000"),
        ("bytes", b"\xff\x00"),
        ("decimal", b"-25e-1"),
        ("list", b"a"),
        ("list", b"true"),
        ("none", b""),
        ("number", b"1099511627776"),
        ("table", br#"{"a":[1]}"#),
    ];
    assert_eq!(message.headers.iter().collect::<Vec<_>>(), expected);
    assert_eq!((&*message.original_id, message.subject), ("order-17", orders.name));
}

#[tokio::test]
async fn message_names_its_exchange_and_a_producer_cannot() {
    let orders = Orders::new(|name| Queue::classic(&name).bind("amq.direct", &name).bind("amq.topic", &name)).await;
    let broker = orders.broker().await;
    for exchange in ["amq.direct", "amq.topic"] {
        let publisher = orders.publisher().exchange(exchange);
        publish(&publisher, &[orders.message(0)]).await.remove(0).unwrap();
        let message = fetch(&broker, 1).await.remove(0).message;
        assert_eq!(message.headers.get(EXCHANGE_HEADER), Some(exchange));
    }
    let forged = header(EXCHANGE_HEADER, AMQPValue::LongString("payments".into()));
    orders.send(forged, b"0").await;
    assert_eq!(fetch(&broker, 1).await[0].message.headers.get(EXCHANGE_HEADER), None);
}

#[tokio::test]
async fn ids_come_from_a_header_or_another_property() {
    let correlated = BasicProperties::default().with_correlation_id("17".into());
    for (name, properties, expected) in [
        ("Event-Id", header("event-id", 17), Some("17")),
        ("Event-Id", header("event-id", AMQPValue::Void), None),
        ("Amqp-Correlation-Id", correlated, Some("17")),
    ] {
        let orders = Orders::new(Queue::classic).await;
        orders.send(properties.with_message_id("other".into()), b"").await;
        let fetched = fetch(&orders.broker().await.ids(IdSource::header(name)), 1)
            .await
            .remove(0);
        assert_eq!(
            fetched.invalid.is_none().then_some(&*fetched.message.original_id),
            expected
        );
    }
}

#[tokio::test]
async fn equal_messages_without_an_id_stay_apart_even_with_the_same_tag() {
    let orders = Orders::new(Queue::classic).await;
    let mut ids = Vec::new();
    for _ in 0..2 {
        orders.send(BasicProperties::default().with_timestamp(1), b"5").await;
        let broker = orders.broker().await;
        let fetched = fetch(&broker, 1).await.remove(0);
        ack(&broker, &fetched).await.unwrap();
        broker.close().await.unwrap();
        ids.push(fetched.message.id);
    }
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test]
async fn redelivery_without_an_id_says_that_it_may_be_a_copy() {
    let orders = Orders::new(Queue::classic).await;
    orders.send(BasicProperties::default(), b"5").await;
    let first = fetch(&orders.broker().await, 1).await.remove(0);
    assert!(!first.invalid.unwrap().may_have_effects());
    let error = fetch(&orders.broker().await, 1).await.remove(0).invalid.unwrap();
    assert_says(&error, "may be a copy");
    assert!(error.may_have_effects());
    assert_says(&error, "no property message_id");
    assert_says(&error, "from a field of the payload with `RabbitMq::ids`");
}

#[tokio::test]
async fn an_id_from_the_payload_can_follow_the_property() {
    let orders = Orders::new(Queue::classic).await;
    orders.send(BasicProperties::default(), b"5").await;
    orders
        .send(BasicProperties::default().with_message_id("a".into()), b"6")
        .await;
    let payload = IdSource::from_text_fn(|message| Ok::<_, BoxError>(number(message).to_string()));
    let broker = orders
        .broker()
        .await
        .ids(IdSource::header("Amqp-Message-Id").or(payload));
    let fetched = fetch(&broker, 2).await;
    assert!(fetched.iter().all(|fetched| fetched.invalid.is_none()));
    let ids: Vec<_> = fetched.iter().map(|fetched| fetched.message.id).collect();
    assert_eq!(ids, ["5", "a"].map(|text| text.parse().unwrap()));
}

#[tokio::test]
async fn position_ids_are_refused_before_the_first_delivery() {
    let orders = Orders::new(Queue::quorum).await;
    orders.send_numbers(0..1).await;
    let broker = orders.broker().await.ids(IdSource::position());
    assert_eq!(broker.fetch(1).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(fetch(&orders.broker().await, 1).await[0].deliveries, 1);
}
