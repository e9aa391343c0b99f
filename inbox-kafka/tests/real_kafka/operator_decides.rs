//! Histories in which an operator decides whether messages run again.

use inbox_consumer::IdSource;
use inbox_kafka::Kafka;
use rdkafka::producer::{FutureProducer, FutureRecord};

use crate::doubts::{self, Fixture};
use crate::protocols::Protocol;
use crate::support::{PATIENCE, Topic};

struct Orders {
    topic: Topic,
    producer: FutureProducer,
}

impl Fixture for Orders {
    type Broker = Kafka;

    const START: u64 = 0;
    const TAGS_ACKS: bool = true;

    async fn create() -> Self {
        let topic = Protocol::Classic.topic(1, &[]);
        let producer = topic.config.create().unwrap();
        Self { topic, producer }
    }

    async fn connect(&self, ids: IdSource) -> Kafka {
        self.topic.broker().ids(ids)
    }

    async fn send(&self, payload: &str) {
        let record = FutureRecord::to(&self.topic.name).key("customer").payload(payload);
        self.producer.send(record, PATIENCE).await.unwrap();
    }

    async fn rewind(&self) {
        self.topic.move_to(0, "").await;
    }
}

doubts::tests!(Orders);
