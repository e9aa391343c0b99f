//! Measures the `Consumer` from a quorum queue to a row per message in PostgreSQL.
//!
//! ```text
//! cargo bench --features rabbitmq,postgres --bench rabbitmq          # everything
//! cargo bench --features rabbitmq,postgres --bench rabbitmq -- order # or: pipeline, memory, prefetch
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod prefetch;

use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use inbox::Publisher;
use inbox::rabbitmq::lapin::message::Delivery;
use inbox::rabbitmq::lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use inbox::rabbitmq::lapin::types::FieldTable;
use inbox::rabbitmq::lapin::{Connection, ConnectionProperties};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox_benches::broker::{self, BATCH, Bench, CONCURRENCY, Database, order};
use inbox_benches::measure::is_wanted;
use inbox_test_servers::unique_name;

/// How many unacknowledged messages the server sends to each program.
const WINDOW: u16 = 2_000;

#[tokio::main]
async fn main() {
    if is_wanted("prefetch") {
        prefetch::compare().await;
    }
    broker::main::<QuorumQueues, _>(|| {
        let server = inbox_test_servers::RabbitMq::start();
        let url = server.url();
        (server, url)
    })
    .await;
}

struct QuorumQueues {
    url: String,
    endpoint: Endpoint,
}

impl QuorumQueues {
    async fn subscribe(&self, queue: &str, messages: u32) -> impl Stream<Item = Delivery> {
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await;
        let channel = connection.unwrap().create_channel().await.unwrap();
        channel.basic_qos(WINDOW, BasicQosOptions::default()).await.unwrap();
        let deliveries = channel.basic_consume(
            queue.into(),
            "".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        );
        deliveries.await.unwrap().map(Result::unwrap).take(messages as usize)
    }
}

impl Bench for QuorumQueues {
    type Broker = RabbitMq;

    const MESSAGES: u32 = 60_000;
    const BACKLOGS: [u32; 2] = [20_000, 200_000];
    const IS_LOG: bool = false;

    async fn connect(url: &str) -> Self {
        Self {
            url: url.into(),
            endpoint: Endpoint::new(url).unwrap(),
        }
    }

    async fn backlog(&self, messages: u32) -> String {
        let name = unique_name();
        Queue::quorum(&name).declare(&self.endpoint).await.unwrap();
        let publisher = RabbitMqPublisher::new(self.endpoint.clone());
        let orders: Vec<_> = (0..messages).map(|number| order(&name, number)).collect();
        for batch in orders.iter().collect::<Vec<_>>().chunks(1_000) {
            publisher.publish(batch).await.into_iter().for_each(Result::unwrap);
        }
        name
    }

    async fn broker(&self, backlog: &str) -> RabbitMq {
        let broker = RabbitMq::connect(self.endpoint.clone(), Queue::quorum(backlog)).await;
        broker.unwrap().prefetch(WINDOW)
    }

    /// Takes the committed batches in their order, so that one frame acknowledges a whole batch.
    async fn pipeline(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let start = Instant::now();
        let write = async |mut batch: Vec<Delivery>| {
            database
                .write(&batch.iter().map(id_and_payload).collect::<Vec<_>>())
                .await;
            batch.pop().unwrap()
        };
        let batches = self.subscribe(backlog, messages).await.chunks(BATCH);
        let mut committed = batches.map(write).buffered(CONCURRENCY);
        while let Some(last) = committed.next().await {
            last.ack(BasicAckOptions { multiple: true }).await.unwrap();
        }
        start.elapsed()
    }

    async fn sequential(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let start = Instant::now();
        let mut deliveries = self.subscribe(backlog, messages).await;
        while let Some(delivery) = deliveries.next().await {
            let (id, payload) = id_and_payload(&delivery);
            database.write_slowly(id, payload).await;
            delivery.ack(BasicAckOptions::default()).await.unwrap();
        }
        start.elapsed()
    }
}

fn id_and_payload(delivery: &Delivery) -> (&[u8], &[u8]) {
    let id = delivery.properties.message_id().as_ref().unwrap();
    (id.as_str().as_bytes(), &delivery.data)
}
