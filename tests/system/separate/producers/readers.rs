//! What other frameworks get from our outbox, as RabbitMQ's plain client sees it. The frameworks themselves do not run.

use inbox::rabbitmq::lapin::message::Delivery;
use inbox::rabbitmq::lapin::options::BasicGetOptions;
use inbox::rabbitmq::lapin::types::{AMQPValue, ShortString};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMqPublisher};
use inbox::{Inbox, MemoryInbox, Outbox, Transactions};
use inbox_test_servers::{rabbitmq_url, unique_name};
use serde_json::Value;

use crate::WAIT;
use crate::brokers::amqp_channel;
use crate::captures::CAPTURES;

include!("guide/outbox.rs");

fn event() -> NewMessage {
    NewMessage::new("paid-17", "").unwrap()
}

async fn relayed(event: NewMessage) -> Delivery {
    let queue = unique_name();
    let endpoint = Endpoint::new(&rabbitmq_url()).unwrap();
    Queue::classic(&queue).declare(&endpoint).await.unwrap();
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let outbox = Outbox::new(&inbox).unwrap();
    let mut tx = inbox.store().begin().await.unwrap();
    outbox.send(&mut tx, event.subject(&queue)).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let channel = amqp_channel().await;
    let mut received = None;
    let receive = WAIT.eventually("the event", async || {
        let options = BasicGetOptions { no_ack: true };
        received = channel.basic_get(queue.as_str().into(), options).await.unwrap();
        received.is_some()
    });
    let relay = outbox.relay(RabbitMqPublisher::new(endpoint));
    tokio::select! {
        result = relay.run() => panic!("{result:?}"),
        () = receive => {}
    }
    received.unwrap().delivery
}

fn has_header(delivery: &Delivery, name: &str, value: &str) -> bool {
    let headers = delivery.properties.headers().as_ref().unwrap();
    headers.inner().get(name) == Some(&AMQPValue::LongString(value.into()))
}

fn content_type(delivery: &Delivery) -> Option<&str> {
    delivery.properties.content_type().as_ref().map(ShortString::as_str)
}

#[tokio::test]
async fn spring_and_watermill_get_the_id_in_a_further_header() {
    for header in ["event_id", "_watermill_message_uuid"] {
        let delivery = relayed(with_id_in(event(), header)).await;
        assert!(has_header(&delivery, header, "paid-17"), "{delivery:?}");
    }
}

#[tokio::test]
async fn nest_gets_the_envelope_that_it_sends_itself() {
    let captured = CAPTURES["nest-amqp"].messages[0].payload().unwrap();
    let captured: Value = serde_json::from_slice(&captured).unwrap();
    let delivery = relayed(for_nest(event(), "placed", &captured["data"]).unwrap()).await;
    assert_eq!(serde_json::from_slice::<Value>(&delivery.data).unwrap(), captured);
}

#[tokio::test]
async fn json_sets_the_property_content_type_and_keeps_its_header() {
    let delivery = relayed(event().with_json(&17).unwrap()).await;
    assert_eq!(content_type(&delivery), Some("application/json"));
    assert!(has_header(&delivery, "Content-Type", "application/json"));
}

#[tokio::test]
async fn a_content_type_replaces_no_property_and_stops_no_message() {
    let explicit = event().header("Amqp-Content-Type", "text/json");
    for (event, expected) in [
        (explicit.with_json(&17).unwrap(), Some("text/json")),
        (event().header("content-type", "text/csv"), Some("text/csv")),
        (event().header("Content-Type", "x".repeat(256)), None),
        (event().header("Content-Type", [0xff]), None),
        (event(), None),
    ] {
        assert_eq!(content_type(&relayed(event).await), expected);
    }
}
