//! Queues, messages and ways to wait.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use inbox_consumer::{Broker, Committed, Fetched, Publisher};
use inbox_core::{Error, Message, MessageId, Result};
use inbox_rabbitmq::lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeleteOptions};
use inbox_rabbitmq::lapin::types::{AMQPValue, FieldTable};
use inbox_rabbitmq::lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use inbox_rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher, Receipt};
use inbox_test_servers::{self as servers, Proxy, unique_name};
use inbox_test_support::Wait;

use crate::server::SERVER;

pub(crate) const PATIENCE: Duration = Duration::from_mins(2);
pub(crate) const WAIT: Wait = Wait::seconds(PATIENCE.as_secs()).every_millis(20).strict();
pub(crate) const KINDS: [fn(String) -> Queue; 2] = [Queue::classic, Queue::quorum];

/// A new queue. Its brokers and publishers connect through a proxy.
pub(crate) struct Orders {
    pub(crate) name: String,
    pub(crate) queue: Queue,
    pub(crate) proxy: Proxy,
    pub(crate) endpoint: Endpoint,
    /// A channel of another client, which does not use the proxy.
    pub(crate) channel: Channel,
}

impl Orders {
    pub(crate) async fn new(kind: fn(String) -> Queue) -> Self {
        Self::on(&SERVER, kind).await
    }

    pub(crate) async fn on(server: &servers::RabbitMq, kind: fn(String) -> Queue) -> Self {
        let (name, proxy) = (unique_name(), Proxy::before("127.0.0.1", server.port()));
        let (queue, endpoint) = (kind(name.clone()), endpoint(proxy.port()));
        retry(async || queue.declare(&endpoint).await).await.unwrap();
        let connection = Connection::connect(&server.url(), ConnectionProperties::default()).await;
        let channel = connection.unwrap().create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        Self {
            name,
            queue,
            proxy,
            endpoint,
            channel,
        }
    }

    pub(crate) async fn broker(&self) -> RabbitMq {
        RabbitMq::connect(self.endpoint.clone(), self.queue.clone())
            .await
            .unwrap()
    }

    pub(crate) fn publisher(&self) -> RabbitMqPublisher {
        RabbitMqPublisher::new(self.endpoint.clone()).single_node()
    }

    pub(crate) async fn send(&self, properties: BasicProperties, payload: &[u8]) {
        let (key, options) = (self.name.as_str().into(), BasicPublishOptions::default());
        let sent = self.channel.basic_publish("".into(), key, options, payload, properties);
        assert_eq!(sent.await.unwrap().await.unwrap(), Confirmation::Ack(None));
    }

    /// Sends messages whose id and payload are their number.
    pub(crate) async fn send_numbers(&self, numbers: Range<u32>) {
        for number in numbers.map(|number| number.to_string()) {
            let properties = BasicProperties::default().with_message_id(number.as_str().into());
            self.send(properties, number.as_bytes()).await;
        }
    }

    /// Runs a case of `producer.py`.
    pub(crate) fn send_with_pika(&self, what: &str) {
        // The system's Python, because others do not see its packages.
        let arguments = ["-c", include_str!("producer.py"), &SERVER.url(), &self.name, what];
        let output = Command::new("/usr/bin/python3").args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    pub(crate) async fn delete(&self) {
        let deleted = self
            .channel
            .queue_delete(self.name.as_str().into(), QueueDeleteOptions::default());
        deleted.await.unwrap();
    }

    pub(crate) fn message(&self, number: u32) -> Message {
        let number = number.to_string();
        let mut message = Message::new(MessageId::new(&number).unwrap(), number.clone());
        message.original_id = number;
        message.subject.clone_from(&self.name);
        message
    }

    /// Returns the numbers of all messages that are left, as soon as the queue has no consumer.
    pub(crate) async fn rest(&self) -> Vec<u32> {
        const END: u32 = u32::MAX;
        publish(&self.publisher(), &[self.message(END)])
            .await
            .remove(0)
            .unwrap();
        let (broker, mut rest) = (self.broker().await.prefetch(u16::MAX), Vec::new());
        broker.keep_order();
        while rest.pop_if(|last| *last == END).is_none() {
            rest.extend(numbers(&fetch(&broker, 1).await));
        }
        rest
    }
}

pub(crate) fn endpoint(port: u16) -> Endpoint {
    Endpoint::new(&servers::RabbitMq::url_at(port)).unwrap()
}

pub(crate) fn header(name: &str, value: impl Into<AMQPValue>) -> BasicProperties {
    let mut headers = FieldTable::default();
    headers.insert(name.into(), value.into());
    BasicProperties::default().with_headers(headers)
}

pub(crate) fn number(message: &Message) -> u32 {
    str::from_utf8(&message.payload).unwrap().parse().unwrap()
}

pub(crate) fn numbers(fetched: &[Fetched<Receipt>]) -> Vec<u32> {
    fetched.iter().map(|fetched| number(&fetched.message)).collect()
}

/// Returns the first result that is not a retryable error.
pub(crate) async fn retry<T>(call: impl AsyncFn() -> Result<T>) -> Result<T> {
    WAIT.find(async || Some(call().await).filter(is_final)).await
}

fn is_final<T>(result: &Result<T>) -> bool {
    !result.as_ref().is_err_and(Error::is_retryable)
}

/// Publishes until no result is a retryable error.
pub(crate) async fn publish(publisher: &RabbitMqPublisher, messages: &[Message]) -> Vec<Result<()>> {
    let messages: Vec<_> = messages.iter().collect();
    WAIT.find(async || Some(publisher.publish(&messages).await).filter(|results| results.iter().all(is_final)))
        .await
}

pub(crate) async fn fetch(broker: &RabbitMq, count: usize) -> Vec<Fetched<Receipt>> {
    let mut all = Vec::new();
    WAIT.find(async || {
        let missing = count - all.len();
        all.extend(retry(async || broker.fetch(missing).await).await.unwrap());
        (all.len() == count).then_some(())
    })
    .await;
    all
}

pub(crate) async fn ack(broker: &RabbitMq, fetched: &Fetched<Receipt>) -> Result<()> {
    broker.ack(Committed::for_tests(fetched.receipt.clone())).await
}

#[track_caller]
pub(crate) fn assert_says(error: &Error, text: &str) {
    assert!(error.details().contains(text), "{error:#}");
}
