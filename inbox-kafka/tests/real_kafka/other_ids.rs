//! A running service gets another source of ids.

use inbox_consumer::IdSource;
use inbox_kafka::Kafka;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};

use crate::first_day::{self, Fixture, ID_HEADER};
use crate::protocols::Protocol;
use crate::support::{PATIENCE, Topic};

struct Orders {
    topic: Topic,
    producer: FutureProducer,
}

impl Orders {
    fn new() -> Self {
        let topic = Protocol::Classic.topic(3, &[]);
        let producer = topic.config.create().unwrap();
        Self { topic, producer }
    }
}

impl Fixture for Orders {
    type Broker = Kafka;

    const START: u64 = 0;

    async fn connect(&self, ids: IdSource) -> Kafka {
        self.topic.broker().ids(ids)
    }

    async fn send(&self, event: &str) {
        let headers = OwnedHeaders::new().insert(Header {
            key: ID_HEADER,
            value: Some(event),
        });
        let record = FutureRecord::to(&self.topic.name).key(event).payload(event);
        self.producer.send(record.headers(headers), PATIENCE).await.unwrap();
    }
}

#[tokio::test]
async fn first_day_with_a_fallback() {
    first_day::with_a_fallback(Orders::new()).await;
}

#[tokio::test]
async fn first_day_with_a_replaced_source() {
    first_day::with_a_replaced_source(Orders::new()).await;
}
