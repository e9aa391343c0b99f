//! Measures the `Consumer` from a queue of ElasticMQ to a row per message in PostgreSQL. Each request takes 10 ms longer, as
//! over a network.
//!
//! ```text
//! PATH=$PATH:$(scripts/program elasticmq)
//! cargo bench --features sqs,postgres --bench sqs               # everything, on standard queues
//! cargo bench --features sqs,postgres --bench sqs -- order fifo # or: pipeline, memory; `fifo` uses FIFO queues
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, Message, MessageSystemAttributeName};
use futures_util::{StreamExt, stream};
use inbox::Publisher;
use inbox::sqs::{ID_HEADER, Sqs, SqsPublisher};
use inbox_benches::broker::{self, BATCH, Bench, CONCURRENCY, Database, PREFETCH, order};
use inbox_test_aws as aws;
use inbox_test_servers::{ElasticMq, Proxy, unique_name};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

const LATENCY: Duration = Duration::from_millis(10);

/// The most requests at a time, as in the library.
const RECEIVES: usize = 32;
const DELETES: usize = 64;

#[tokio::main]
async fn main() {
    broker::main::<Queues, _>(|| {
        let server = ElasticMq::start();
        let port = server.port().to_string();
        (server, port)
    })
    .await;
}

struct Queues {
    /// Fills the queues, without the latency.
    direct: Client,
    proxy: Proxy,
}

impl Queues {
    /// Each program begins without connections.
    fn client(&self) -> Client {
        aws::sqs(self.proxy.port())
    }
}

impl Bench for Queues {
    type Broker = Sqs;

    const MESSAGES: u32 = 30_000;
    const BACKLOGS: [u32; 2] = [10_000, 100_000];
    const IS_LOG: bool = false;

    async fn connect(port: &str) -> Self {
        let port = port.parse().unwrap();
        let proxy = Proxy::before("127.0.0.1", port);
        proxy.delay_answers(LATENCY);
        Self {
            direct: aws::sqs(port),
            proxy,
        }
    }

    async fn backlog(&self, messages: u32) -> String {
        let ending = if std::env::args().any(|name| name == "fifo") {
            ".fifo"
        } else {
            ""
        };
        let url = aws::create_queue(&self.direct, &(unique_name() + ending), &[])
            .await
            .unwrap();
        let publisher = SqsPublisher::new(self.direct.clone(), &url).unwrap();
        let orders: Vec<_> = (0..messages).map(|number| order("orders", number)).collect();
        for batch in orders.iter().collect::<Vec<_>>().chunks(200) {
            publisher.publish(batch).await.into_iter().for_each(Result::unwrap);
        }
        url
    }

    async fn broker(&self, backlog: &str) -> Sqs {
        Sqs::new(self.client(), backlog).unwrap()
    }

    /// Receives, writes and deletes in separate tasks, so that none waits for another.
    async fn pipeline(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let (start, client) = (Instant::now(), self.client());
        let (sender, mut received) = mpsc::channel(PREFETCH);
        let (mut polls, mut deletes) = (JoinSet::new(), JoinSet::new());
        for _ in 0..RECEIVES {
            let (client, url, sender) = (client.clone(), backlog.to_owned(), sender.clone());
            polls.spawn(async move {
                loop {
                    for message in receive(&client, &url).await {
                        sender.send(message).await.unwrap();
                    }
                }
            });
        }
        let write = async |batch: Vec<Message>| {
            (database.write(&batch.iter().map(id_and_payload).collect::<Vec<_>>())).await;
            batch
        };
        let all = stream::poll_fn(|context| received.poll_recv(context)).take(messages as usize);
        let mut committed = all.chunks(BATCH).map(write).buffer_unordered(CONCURRENCY);
        let turns = Arc::new(Semaphore::new(DELETES));
        while let Some(batch) = committed.next().await {
            for ten in batch.chunks(10) {
                let (turn, request) = (Arc::clone(&turns).acquire_owned(), delete(&client, backlog, ten));
                let turn = turn.await.unwrap();
                deletes.spawn(async move {
                    request.await;
                    drop(turn);
                });
            }
        }
        let time = start.elapsed();
        polls.shutdown().await;
        deletes.join_all().await;
        time
    }

    async fn sequential(&self, backlog: &str, messages: u32, database: &Database) -> Duration {
        let (start, client, mut left) = (Instant::now(), self.client(), messages as usize);
        while left > 0 {
            let batch = receive(&client, backlog).await;
            for (id, payload) in batch.iter().map(id_and_payload) {
                database.write_slowly(id, payload).await;
            }
            delete(&client, backlog, &batch).await;
            left -= batch.len();
        }
        start.elapsed()
    }

    fn requests(&self) -> Option<u32> {
        self.proxy.round_trips().try_into().ok()
    }
}

async fn receive(client: &Client, url: &str) -> Vec<Message> {
    let request = (client.receive_message().queue_url(url))
        .max_number_of_messages(10)
        .wait_time_seconds(20)
        // As in the library, which needs them to notice a message that crashes it, or that is older than its retention.
        .message_system_attribute_names(MessageSystemAttributeName::ApproximateReceiveCount)
        .message_system_attribute_names(MessageSystemAttributeName::SentTimestamp)
        .message_attribute_names("All");
    Box::pin(request.send()).await.unwrap().messages.unwrap_or_default()
}

fn delete(client: &Client, url: &str, messages: &[Message]) -> impl Future<Output = ()> + use<> {
    let mut request = client.delete_message_batch().queue_url(url);
    for (position, message) in messages.iter().enumerate() {
        let entry = DeleteMessageBatchRequestEntry::builder().id(position.to_string());
        request = request.entries(
            entry
                .set_receipt_handle(message.receipt_handle.clone())
                .build()
                .unwrap(),
        );
    }
    async move { assert_eq!(Box::pin(request.send()).await.unwrap().failed, []) }
}

fn id_and_payload(message: &Message) -> (&[u8], &[u8]) {
    let id = message.message_attributes().unwrap()[ID_HEADER].string_value();
    (id.unwrap().as_bytes(), message.body().unwrap().as_bytes())
}
