//! What the tests on the mock cluster and on a real Kafka share.

use std::time::Duration;

use inbox_consumer::broker::LogProgress;
use inbox_consumer::{Broker, Committed, Consumer, Fetched, Publisher};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, Message, MessageId, Result};
use inbox_kafka::{Kafka, KafkaPublisher, Receipt};
use inbox_test_support::Wait;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio::time::timeout;

pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
pub(crate) const WAIT: Wait = Wait::seconds(PATIENCE.as_secs()).every_millis(10);

/// A topic, and a consumer group with the same name.
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) config: ClientConfig,
}

impl Topic {
    pub(crate) fn at(address: &str) -> Self {
        let name = inbox_test_servers::unique_name();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", address).set("group.id", &name);
        config
            .set("fetch.wait.max.ms", "50")
            .set("heartbeat.interval.ms", "200");
        Self { name, config }
    }

    pub(crate) fn broker(&self) -> Kafka {
        Kafka::new(&self.config, &[&self.name]).unwrap()
    }

    pub(crate) fn publisher(&self) -> KafkaPublisher {
        KafkaPublisher::new(&self.config).unwrap()
    }

    pub(crate) async fn assert_new_protocol_ends_the_run(mut self) {
        (self.config.set("group.protocol", "consumer")).remove("heartbeat.interval.ms");
        let consumer = Consumer::new(self.broker(), Inbox::new(MemoryInbox::new(), "billing").unwrap());
        let run = consumer.run(async |_, _| Result::<()>::Ok(()));
        let error = timeout(PATIENCE, Box::pin(run)).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error:#}");
        assert!(
            error.to_string().contains("`group.protocol=consumer` needs Kafka 4"),
            "{error:#}"
        );
    }

    /// Returns a message whose id is `number`.
    pub(crate) fn message(&self, number: usize, key: impl Into<Vec<u8>>, size: usize) -> Message {
        let id = number.to_string();
        let mut message = Message::new(MessageId::new(&id).unwrap(), vec![b'x'; size]);
        (message.original_id, message.subject) = (id, self.name.clone());
        message.headers.push(Message::KEY_HEADER, key);
        message
    }

    /// Publishes messages with ten keys.
    pub(crate) async fn fill(&self, numbers: impl Iterator<Item = usize>, size: usize) {
        let messages: Vec<_> = numbers.map(|n| self.message(n, (n % 10).to_string(), size)).collect();
        publish(&self.publisher(), &messages)
            .await
            .into_iter()
            .for_each(Result::unwrap);
    }

    /// Publishes with the plain client.
    pub(crate) async fn produce(&self, key: Option<&[u8]>, headers: &[(&str, Option<&[u8]>)], payload: Option<&[u8]>) {
        let headers = headers.iter().map(|&(key, value)| Header { key, value });
        let mut record = FutureRecord::to(&self.name).headers(headers.fold(OwnedHeaders::new(), OwnedHeaders::insert));
        (record.key, record.payload) = (key, payload);
        let producer: FutureProducer = self.config.create().unwrap();
        producer.send(record, PATIENCE).await.unwrap();
    }

    /// Returns the group's offset in a partition, and the end of the partition.
    pub(crate) fn offsets(&self, partition: i32) -> (i64, i64) {
        let client: BaseConsumer = self.config.create().unwrap();
        let mut list = TopicPartitionList::new();
        list.add_partition(&self.name, partition);
        let committed = client.committed_offsets(list, PATIENCE).unwrap().elements()[0].offset();
        let (_, end) = client.fetch_watermarks(&self.name, partition, PATIENCE).unwrap();
        (committed.to_raw().unwrap().max(0), end)
    }

    /// Sets the group's offset in partition 0, as a tool does. Kafka accepts that only when the group has no members.
    pub(crate) async fn move_to(&self, offset: i64, metadata: &str) {
        let client: BaseConsumer = self.config.create().unwrap();
        let mut list = TopicPartitionList::new();
        let mut element = list.add_partition(&self.name, 0);
        element.set_offset(Offset::Offset(offset)).unwrap();
        element.set_metadata(metadata);
        WAIT.eventually("a group without members", async || {
            client.commit(&list, CommitMode::Sync).is_ok()
        })
        .await;
    }
}

pub(crate) async fn publish(publisher: &KafkaPublisher, messages: &[Message]) -> Vec<Result<()>> {
    publisher.publish(&messages.iter().collect::<Vec<_>>()).await
}

/// Fetches once. An outage counts as no messages.
pub(crate) async fn fetch(broker: &Kafka, limit: usize) -> Vec<Fetched<Receipt>> {
    let result = broker.fetch(limit).await;
    result
        .inspect_err(|error| assert!(error.is_retryable(), "{error:#}"))
        .unwrap_or_default()
}

pub(crate) async fn receive(broker: &Kafka, count: usize) -> Vec<Fetched<Receipt>> {
    let mut all = Vec::new();
    WAIT.eventually("messages", async || {
        all.extend(fetch(broker, count - all.len()).await);
        all.len() == count
    })
    .await;
    all
}

/// Waits for a progress of the broker's only partition.
pub(crate) async fn progress(broker: &Kafka, is_wanted: impl Fn(&LogProgress) -> bool) -> LogProgress {
    let (log, mut found) = (broker.log().unwrap(), None);
    WAIT.eventually("a progress", async || {
        found = log.progress().await.unwrap().pop();
        found.as_ref().is_some_and(&is_wanted)
    })
    .await;
    found.unwrap()
}

/// Waits for an error. No message may come before it.
pub(crate) async fn failure(broker: &Kafka, is_wanted: impl Fn(&Error) -> bool) -> Error {
    let mut found = None;
    WAIT.eventually("an error", async || {
        let result = broker.fetch(1).await;
        found = result.inspect(|fetched| assert!(fetched.is_empty())).err();
        found.as_ref().is_some_and(&is_wanted)
    })
    .await;
    found.unwrap()
}

pub(crate) async fn ack(broker: &Kafka, delivery: &Fetched<Receipt>) -> Result<()> {
    broker.ack(Committed::for_tests(delivery.receipt.clone())).await
}

pub(crate) fn numbers<R>(deliveries: &[Fetched<R>]) -> Vec<usize> {
    deliveries
        .iter()
        .map(|one| one.message.original_id.parse().unwrap())
        .collect()
}
