//! Declarations, and queues that disappear.

use inbox_consumer::Broker;
use inbox_core::ErrorKind;
use inbox_rabbitmq::lapin::options::QueueDeclareOptions;
use inbox_rabbitmq::lapin::types::{AMQPValue, FieldTable};
use inbox_rabbitmq::{Queue, RabbitMq};
use inbox_test_servers::unique_name;

use crate::support::{KINDS, Orders, WAIT, assert_says, fetch, numbers};

async fn declare_by_hand(orders: &Orders, arguments: FieldTable) -> String {
    let declared = orders
        .channel
        .queue_declare(unique_name().into(), QueueDeclareOptions::durable(), arguments);
    declared.await.unwrap().name().to_string()
}

#[tokio::test]
async fn quorum_queue_with_the_default_delivery_limit_is_refused() {
    let orders = Orders::new(Queue::classic).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    let name = declare_by_hand(&orders, arguments).await;
    let error = RabbitMq::connect(orders.endpoint.clone(), Queue::quorum(&name))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_says(&error, "x-delivery-limit");
    assert_says(&error, "Queue::existing");
    RabbitMq::connect(orders.endpoint, Queue::existing(name)).await.unwrap();
}

#[tokio::test]
async fn clean_restart_makes_no_suspects_on_an_existing_quorum_queue() {
    let mut orders = Orders::new(Queue::classic).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    orders.name = declare_by_hand(&orders, arguments).await;
    orders.queue = Queue::existing_quorum(&orders.name);
    orders.send_numbers(0..1).await;
    for deliveries in 1..=2 {
        let broker = orders.broker().await;
        let fetched = fetch(&broker, 1).await.remove(0);
        assert_eq!((fetched.deliveries, fetched.is_suspect), (deliveries, false));
        broker.close().await.unwrap();
    }
}

#[tokio::test]
async fn queue_without_arguments_is_classic() {
    let orders = Orders::new(Queue::classic).await;
    let name = declare_by_hand(&orders, FieldTable::default()).await;
    assert_eq!(Queue::classic(name).declare(&orders.endpoint).await.unwrap(), 0);
}

#[tokio::test]
async fn wrong_descriptions_are_refused() {
    let Orders { name, endpoint, .. } = Orders::new(Queue::classic).await;
    for (queue, kind) in [
        (Queue::classic(""), ErrorKind::InvalidInput),
        (Queue::classic("x".repeat(256)), ErrorKind::InvalidInput),
        (
            Queue::quorum(unique_name()).argument("x-delivery-limit", -1),
            ErrorKind::InvalidInput,
        ),
        (
            Queue::existing(&name).argument("x-max-length", 1),
            ErrorKind::InvalidInput,
        ),
        (Queue::existing("missing"), ErrorKind::Broker),
        (Queue::classic(&name).bind("missing", "#"), ErrorKind::Broker),
    ] {
        assert_eq!(queue.declare(&endpoint).await.unwrap_err().kind(), kind, "{queue:?}");
    }
}

#[tokio::test]
async fn deleted_queue_is_reported_and_its_successor_is_consumed() {
    for kind in KINDS {
        let orders = Orders::new(kind).await;
        let broker = RabbitMq::connect(orders.endpoint.clone(), Queue::existing(&orders.name))
            .await
            .unwrap();
        orders.send_numbers(0..1).await;
        fetch(&broker, 1).await;
        orders.delete().await;
        for text in ["deleted", "NOT_FOUND"] {
            let error = WAIT.find(async || broker.fetch(1).await.err()).await;
            assert!(error.is_retryable());
            assert_says(&error, text);
        }
        orders.queue.declare(&orders.endpoint).await.unwrap();
        orders.send_numbers(1..2).await;
        assert_eq!(numbers(&fetch(&broker, 1).await), [1]);
    }
}

#[tokio::test]
async fn queue_that_returns_with_other_arguments_stops_the_consumer() {
    let orders = Orders::new(Queue::classic).await;
    let broker = orders.broker().await;
    orders.send_numbers(0..1).await;
    fetch(&broker, 1).await;
    orders.delete().await;
    // Otherwise, the server might move the subscription to the new queue.
    assert_says(&WAIT.find(async || broker.fetch(1).await.err()).await, "deleted");
    Queue::quorum(&orders.name).declare(&orders.endpoint).await.unwrap();
    let error = WAIT
        .find(async || broker.fetch(1).await.err().filter(|error| !error.is_retryable()))
        .await;
    assert_eq!(error.kind(), ErrorKind::Broker);
    assert_says(&error, "other arguments");
}

#[tokio::test]
async fn source_names_the_queue_and_no_node_or_password() {
    let orders = Orders::new(Queue::classic).await;
    let expected = format!(r#"RabbitMQ queue "{}", virtual host "/""#, orders.name);
    assert_eq!(orders.broker().await.source(), Some(expected));
}
