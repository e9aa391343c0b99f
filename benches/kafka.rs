//! Measures the `Consumer` from one Kafka partition to a row per message in PostgreSQL.
//!
//! ```text
//! PATH=$PATH:$(scripts/program kafka)
//! cargo bench --features kafka,postgres --bench kafka          # everything
//! cargo bench --features kafka,postgres --bench kafka -- order # or: pipeline, payloads, replay, memory
//! KEYS=10000 cargo bench --features kafka,postgres --bench kafka -- keys
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::cell::RefCell;
use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use inbox::Publisher;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::rdkafka::consumer::{Consumer, StreamConsumer};
use inbox::kafka::rdkafka::message::{BorrowedMessage, Headers, Message};
use inbox::kafka::{ID_HEADER, Kafka, KafkaPublisher};
use inbox_benches::broker::{self, BATCH, Bench, CONCURRENCY, Database, order};
use inbox_test_servers::{shared_kafka, unique_name};

#[tokio::main]
async fn main() {
    broker::main::<Topics, _>(|| ((), shared_kafka().address())).await;
}

struct Topics {
    address: String,
    /// Each round reads the same topic with a new group.
    filled: RefCell<HashSet<String>>,
}

impl Topics {
    fn new_group(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", &self.address)
            .set("group.id", unique_name());
        config
    }

    /// The client commits stored offsets in the background. It prefetches like the library's.
    fn subscribe(&self, topic: &str) -> StreamConsumer {
        let client: StreamConsumer = self
            .new_group()
            .set("auto.offset.reset", "earliest")
            .set("enable.auto.offset.store", "false")
            .set("queued.min.messages", "10000")
            .set("fetch.queue.backoff.ms", "10")
            .create()
            .unwrap();
        client.subscribe(&[topic]).unwrap();
        client
    }
}

impl Bench for Topics {
    type Broker = Kafka;

    // Many, so that joining the group does not count.
    const MESSAGES: u32 = 300_000;
    const BACKLOGS: [u32; 2] = [100_000, 1_000_000];
    const IS_LOG: bool = true;

    async fn connect(address: &str) -> Self {
        Self {
            address: address.into(),
            filled: RefCell::default(),
        }
    }

    async fn backlog(&self, messages: u32) -> String {
        let topic = format!("orders-{messages}");
        if self.filled.borrow_mut().insert(topic.clone()) {
            shared_kafka().create_topic(&topic, 1, &[]);
            let publisher = KafkaPublisher::new(&self.new_group()).unwrap();
            for numbers in (0..messages).collect::<Vec<_>>().chunks(5_000) {
                let orders: Vec<_> = numbers.iter().map(|&number| order(&topic, number)).collect();
                let results = publisher.publish(&Vec::from_iter(&orders)).await;
                results.into_iter().for_each(Result::unwrap);
            }
        }
        topic
    }

    async fn broker(&self, backlog: &str) -> Kafka {
        Kafka::new(&self.new_group(), &[backlog]).unwrap()
    }

    /// Copies no message, and takes the committed batches in their order, so that one offset covers a whole batch.
    async fn pipeline(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let start = Instant::now();
        let client = self.subscribe(backlog);
        let batches = client
            .stream()
            .map(Result::unwrap)
            .take(messages as usize)
            .chunks(BATCH);
        let writes = batches.map(|mut batch| async move {
            database
                .write(&batch.iter().map(id_and_payload).collect::<Vec<_>>())
                .await;
            batch.pop().unwrap()
        });
        let mut committed = writes.buffered(CONCURRENCY);
        while let Some(last) = committed.next().await {
            client.store_offset_from_message(&last).unwrap();
        }
        start.elapsed()
    }

    async fn sequential(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let start = Instant::now();
        let client = self.subscribe(backlog);
        for _ in 0..messages {
            let message = client.recv().await.unwrap();
            let (id, payload) = id_and_payload(&message);
            database.write_slowly(id, payload).await;
            client.store_offset_from_message(&message).unwrap();
        }
        start.elapsed()
    }
}

fn id_and_payload<'m>(message: &'m BorrowedMessage<'_>) -> (&'m [u8], &'m [u8]) {
    let id = message.headers().unwrap().iter().find(|header| header.key == ID_HEADER);
    (id.unwrap().value.unwrap(), message.payload().unwrap())
}
