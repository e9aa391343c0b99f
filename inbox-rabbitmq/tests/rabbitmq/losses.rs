//! Warnings of settings with which RabbitMQ deletes messages.

use inbox_consumer::Broker;
use inbox_rabbitmq::lapin::BasicProperties;
use inbox_rabbitmq::lapin::options::QueueDeclareOptions;
use inbox_rabbitmq::lapin::types::{AMQPValue, FieldTable};
use inbox_rabbitmq::{Queue, RabbitMq};
use inbox_test_servers::unique_name;
use inbox_test_support::Logs;

use crate::support::{KINDS, Orders, WAIT, fetch};

const WARNING: &str = "code=rabbitmq_loss_*";

fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

#[track_caller]
fn assert_warned_once(logs: &Logs, setting: Option<&str>) {
    assert_eq!(logs.count_lines(&[WARNING]), setting.iter().count(), "{setting:?}");
    if let Some(setting) = setting {
        assert_eq!(logs.count_lines(&[&format!("setting={setting:?}")]), 1);
    }
}

#[tokio::test]
async fn declaration_names_each_argument_that_deletes_messages() {
    let endpoint = Orders::new(Queue::classic).await.endpoint;
    for (argument, overflow, is_lossy) in [
        ("x-message-ttl", "reject-publish", true),
        ("x-expires", "reject-publish", true),
        ("x-max-length-bytes", "drop-head", true),
        ("x-max-length", "", true),
        ("x-max-length", "reject-publish", false),
    ] {
        let (logs, _collecting) = Logs::warnings();
        let mut queue = Queue::classic(unique_name()).argument(argument, 600_000);
        if !overflow.is_empty() {
            queue = queue.argument("x-overflow", AMQPValue::LongString(overflow.into()));
        }
        queue.declare(&endpoint).await.unwrap();
        RabbitMq::connect(endpoint.clone(), queue).await.unwrap();
        assert_warned_once(&logs, is_lossy.then_some(argument));
    }
}

#[tokio::test]
async fn consumer_names_each_property_that_deletes_messages() {
    let [classic, quorum] = KINDS;
    for (kind, properties, setting) in [
        (classic, persistent(), None),
        (classic, BasicProperties::default(), Some("delivery_mode")),
        (quorum, BasicProperties::default(), None),
        (
            quorum,
            persistent().with_expiration("600000".into()),
            Some("expiration"),
        ),
    ] {
        let orders = Orders::new(kind).await;
        let (logs, _collecting) = Logs::warnings();
        orders.send(properties.clone(), b"0").await;
        orders.send(properties, b"1").await;
        fetch(&orders.broker().await, 2).await;
        assert_warned_once(&logs, setting);
    }
}

/// Returns a queue of this type with the server's defaults.
async fn existing(kind: &str) -> Orders {
    let (mut orders, mut arguments) = (Orders::new(Queue::classic).await, FieldTable::default());
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    orders.name = unique_name();
    orders.queue = Queue::existing(&orders.name);
    let (name, options) = (orders.name.as_str().into(), QueueDeclareOptions::durable());
    orders.channel.queue_declare(name, options, arguments).await.unwrap();
    orders
}

#[tokio::test]
async fn consumer_warns_before_a_message_reaches_the_default_delivery_limit() {
    let orders = existing("quorum").await;
    let (logs, _collecting) = Logs::warnings();
    orders.send(persistent(), b"0").await;
    for delivery in 1..=11 {
        let broker = orders.broker().await;
        fetch(&broker, 1).await;
        broker.close().await.unwrap();
        assert_warned_once(&logs, (delivery == 11).then_some("delivery-limit"));
    }
}

#[tokio::test]
async fn consumer_warns_of_a_stream() {
    let orders = existing("stream").await;
    let (logs, _collecting) = Logs::warnings();
    let broker = orders.broker().await;
    WAIT.find(async || {
        orders.send(persistent(), b"0").await;
        broker.fetch(1).await.ok()?.pop()
    })
    .await;
    assert_warned_once(&logs, Some("x-queue-type"));
}
