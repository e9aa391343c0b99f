//! Publishes a capture with its broker's plain client, and subscribes to it.

use std::time::Duration;

use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::rdkafka::message::{Header, OwnedHeaders};
use inbox::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use inbox::nats::JetStream;
use inbox::nats::async_nats::jetstream::consumer::pull;
use inbox::nats::async_nats::{self, HeaderMap, jetstream};
use inbox::rabbitmq::lapin::options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions};
use inbox::rabbitmq::lapin::types::{AMQPValue, FieldTable};
use inbox::rabbitmq::lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, ExchangeKind};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq};
use inbox_test_servers::{nats_url, rabbitmq_url, shared_kafka, unique_name};
use serde_json::Value;

use crate::WAIT;
use crate::captures::{Capture, Captured};

pub(crate) fn kafka_config(address: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address);
    config
}

pub(crate) async fn kafka(capture: &Capture) -> Kafka {
    capture.published.get_or_init(|| publish_to_kafka(capture)).await;
    let mut config = kafka_config(&shared_kafka().address());
    config.set("group.id", unique_name());
    Kafka::new(&config, &capture.subjects()).unwrap()
}

async fn publish_to_kafka(capture: &Capture) {
    for topic in capture.subjects() {
        shared_kafka().create_topic(topic, 1, &[]);
    }
    let producer: FutureProducer = kafka_config(&shared_kafka().address()).create().unwrap();
    for message in &capture.messages {
        let headers = message.headers.iter().map(|(key, value)| Header {
            key,
            value: value.as_str(),
        });
        let payload = message.payload();
        let mut record =
            FutureRecord::to(&message.subject).headers(headers.fold(OwnedHeaders::new(), OwnedHeaders::insert));
        record.key = message.key.as_deref();
        record.payload = payload.as_deref();
        producer.send(record, None).await.unwrap();
    }
}

pub(crate) async fn jetstream(capture: &Capture) -> JetStream {
    let context = jetstream::new(async_nats::connect(nats_url()).await.unwrap());
    let stream = &capture.messages[0].case;
    capture
        .published
        .get_or_init(|| publish_to_jetstream(&context, stream, capture))
        .await;
    let config = pull::Config {
        durable_name: Some(unique_name()),
        ..pull::Config::default()
    };
    JetStream::new(context.create_consumer_on_stream(config, stream).await.unwrap()).unwrap()
}

async fn publish_to_jetstream(context: &jetstream::Context, stream: &str, capture: &Capture) {
    let config = jetstream::stream::Config {
        name: stream.into(),
        subjects: capture.subjects().into_iter().map(Into::into).collect(),
        duplicate_window: Duration::from_secs(1),
        ..jetstream::stream::Config::default()
    };
    context.create_stream(config).await.unwrap();
    for message in &capture.messages {
        let mut headers = HeaderMap::new();
        for (name, value) in &message.headers {
            headers.append(name.as_str(), value.as_str().unwrap());
        }
        WAIT.eventually("the end of the duplicate window", async || {
            let payload = message.payload().unwrap().into();
            let sent = context.publish_with_headers(message.subject.clone(), headers.clone(), payload);
            !sent.await.unwrap().await.unwrap().duplicate
        })
        .await;
    }
}

pub(crate) async fn amqp_channel() -> Channel {
    let connection = Connection::connect(&rabbitmq_url(), ConnectionProperties::default()).await;
    let channel = connection.unwrap().create_channel().await.unwrap();
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    channel
}

/// Each call has an exchange and a queue of its own, so that the routing keys can be the captured ones.
pub(crate) async fn rabbitmq(capture: &Capture) -> RabbitMq {
    let name = unique_name();
    let channel = amqp_channel().await;
    let options = ExchangeDeclareOptions::default();
    let declared = channel.exchange_declare(
        name.as_str().into(),
        ExchangeKind::Fanout,
        options,
        FieldTable::default(),
    );
    declared.await.unwrap();
    let endpoint = Endpoint::new(&rabbitmq_url()).unwrap();
    let queue = Queue::classic(&name).bind(&name, "");
    queue.declare(&endpoint).await.unwrap();
    for message in &capture.messages {
        let key = message.subject.as_str().into();
        let payload = message.payload().unwrap();
        let options = BasicPublishOptions::default();
        let sent = channel.basic_publish(name.as_str().into(), key, options, &payload, properties(message));
        assert_eq!(sent.await.unwrap().await.unwrap(), Confirmation::Ack(None));
    }
    RabbitMq::connect(endpoint, queue).await.unwrap()
}

fn properties(message: &Captured) -> BasicProperties {
    let mut properties = BasicProperties::default().with_headers(amqp_table(message.headers.clone()));
    for (name, value) in &message.properties {
        let text = || value.as_str().unwrap().into();
        let number = || value.as_u64().unwrap();
        properties = match name.as_str() {
            "exchange" => properties,
            "app_id" => properties.with_app_id(text()),
            "content_encoding" => properties.with_content_encoding(text()),
            "content_type" => properties.with_content_type(text()),
            "correlation_id" => properties.with_correlation_id(text()),
            "delivery_mode" => properties.with_delivery_mode(number().try_into().unwrap()),
            "message_id" => properties.with_message_id(text()),
            "priority" => properties.with_priority(number().try_into().unwrap()),
            "reply_to" => properties.with_reply_to(text()),
            "timestamp" => properties.with_timestamp(number()),
            "type" => properties.with_type(text()),
            other => panic!("unknown property {other}"),
        };
    }
    properties
}

fn amqp_table(fields: impl IntoIterator<Item = (String, Value)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        table.insert(name.into(), amqp_value(value));
    }
    table
}

fn amqp_value(json: Value) -> AMQPValue {
    match json {
        Value::Null => AMQPValue::Void,
        Value::Bool(value) => AMQPValue::Boolean(value),
        Value::Number(number) => AMQPValue::LongLongInt(number.as_i64().unwrap()),
        Value::String(text) => AMQPValue::LongString(text.into()),
        Value::Array(values) => AMQPValue::FieldArray(values.into_iter().map(amqp_value).collect::<Vec<_>>().into()),
        Value::Object(fields) => AMQPValue::FieldTable(amqp_table(fields)),
    }
}
