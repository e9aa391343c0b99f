//! While PostgreSQL is locked or out of connections, messages use up no deliveries at their broker, and the status says why.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use inbox::broker::{Broker, Committed, Fetched};
use inbox::nats::async_nats::jetstream::consumer::pull;
use inbox::nats::async_nats::{self, jetstream};
use inbox::nats::{JetStream, JetStreamPublisher};
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::postgres::sqlx::{Executor, PgPool, PgTransaction};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox::sqs::{Sqs, SqsPublisher};
use inbox::{Consumer, Inbox, NewMessage, Publisher, Result, Status, async_trait};
use inbox_test_aws as aws;
use inbox_test_servers::{ElasticMq, Nats, Postgres, rabbitmq_url, unique_name};
use inbox_test_support::Wait;
use tokio::sync::watch;
use tokio::time::sleep;

const WAIT: Wait = Wait::seconds(300).every_millis(20);
const MESSAGES: u64 = 40;
const CONNECTIONS: u32 = 5;
const ACK_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Seen {
    deliveries: AtomicU64,
    redeliveries: AtomicU64,
    nacks: AtomicU64,
}

struct Watched<B> {
    broker: B,
    seen: Arc<Seen>,
    /// Fetched messages wait for this, so that they meet the obstacle.
    is_blocked: watch::Receiver<bool>,
}

#[async_trait]
impl<B: Broker> Broker for Watched<B> {
    type Receipt = B::Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<B::Receipt>>> {
        let all = self.broker.fetch(limit).await?;
        for fetched in &all {
            self.seen.deliveries.fetch_add(1, Relaxed);
            self.seen
                .redeliveries
                .fetch_add((fetched.deliveries - 1).into(), Relaxed);
            self.is_blocked
                .clone()
                .wait_for(|is_blocked| *is_blocked)
                .await
                .unwrap();
        }
        Ok(all)
    }

    async fn ack(&self, delivery: Committed<B::Receipt>) -> Result<()> {
        self.broker.ack(delivery).await
    }

    async fn nack(&self, delivery: &B::Receipt, delay: Duration) -> Result<()> {
        self.seen.nacks.fetch_add(1, Relaxed);
        self.broker.nack(delivery, delay).await
    }

    async fn extend(&self, delivery: &B::Receipt) -> Result<()> {
        self.broker.extend(delivery).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        self.broker.ack_deadline()
    }

    fn id_source(&self) -> Option<inbox::IdSource> {
        self.broker.id_source()
    }

    async fn ping(&self) -> Result<()> {
        self.broker.ping().await
    }
}

#[derive(Debug, Clone, Copy)]
enum Obstacle {
    Lock,
    FullPool,
}

impl Obstacle {
    /// It lasts until the result is dropped.
    async fn begin(self, pool: &PgPool) -> Vec<PgTransaction<'static>> {
        let mut open = vec![pool.begin().await.unwrap()];
        match self {
            // As `CREATE INDEX` does.
            Self::Lock => _ = open[0].execute("LOCK inbox_events IN SHARE MODE").await.unwrap(),
            Self::FullPool => {
                for _ in 1..CONNECTIONS {
                    open.push(pool.begin().await.unwrap());
                }
            }
        }
        open
    }
}

async fn assert_waits(broker: impl Broker, publisher: impl Publisher, subject: &str) {
    let server = Postgres::start();
    let pool = PgPoolOptions::new()
        .max_connections(CONNECTIONS)
        .acquire_timeout(Duration::from_secs(8));
    let pool = pool.connect(&server.url()).await.unwrap();
    let store = PostgresInbox::builder(pool.clone()).reset_between_handlers("");
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    let (seen, (block, is_blocked)) = (Arc::<Seen>::default(), watch::channel(false));
    let watched = Watched {
        broker,
        seen: Arc::clone(&seen),
        is_blocked,
    };
    let consumer = Consumer::new(watched, inbox).batch(10).prefetch(5);
    let (counts, status) = (consumer.counts(), consumer.status());
    let running = tokio::spawn(consumer.run(async |_, _| Result::<()>::Ok(())));

    for (before, obstacle) in [(0, Obstacle::Lock), (MESSAGES, Obstacle::FullPool)] {
        block.send_replace(false);
        let order = |number| {
            NewMessage::new(format!("order-{number}"), "250")
                .unwrap()
                .subject(subject)
                .message
        };
        let orders: Vec<_> = (before..before + MESSAGES).map(order).collect();
        for result in publisher.publish(&orders.iter().collect::<Vec<_>>()).await {
            result.unwrap();
        }
        WAIT.until("a delivery", || seen.deliveries.load(Relaxed) > before)
            .await;
        let open = obstacle.begin(&pool).await;
        block.send_replace(true);

        WAIT.until("the outage", || status.get() == Status::StoreUnavailable)
            .await;
        for _ in 0..30 {
            sleep(ACK_DEADLINE / 10).await;
            assert_eq!(status.get(), Status::StoreUnavailable, "{obstacle:?}");
        }
        assert!(seen.deliveries.load(Relaxed) <= before + 15, "{obstacle:?}");
        drop(open);
        WAIT.until("all messages", || counts.get().processed == before + MESSAGES)
            .await;
        WAIT.until("the outage's end", || status.get() == Status::Working).await;
        assert_eq!(
            (seen.nacks.load(Relaxed), seen.redeliveries.load(Relaxed)),
            (0, 0),
            "{obstacle:?}"
        );
    }
    running.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn on_sqs() {
    let client = aws::sqs(ElasticMq::shared().port());
    let url = aws::create_queue(&client, &unique_name(), &[]).await.unwrap();
    let broker = Sqs::new(client.clone(), &url).unwrap().visibility_timeout(ACK_DEADLINE);
    assert_waits(broker, SqsPublisher::new(client, url).unwrap(), "orders").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_jetstream() {
    let server = Nats::start();
    let context = jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let stream = context.create_stream("orders").await.unwrap();
    let durable = pull::Config {
        durable_name: Some("billing".into()),
        ack_wait: ACK_DEADLINE,
        ..Default::default()
    };
    let broker = JetStream::new(stream.create_consumer(durable).await.unwrap()).unwrap();
    assert_waits(broker, JetStreamPublisher::new(context), "orders").await;
}

/// A quorum queue counts each delivery towards its limit.
#[tokio::test(flavor = "multi_thread")]
async fn on_rabbitmq() {
    let (endpoint, name) = (Endpoint::new(&rabbitmq_url()).unwrap(), unique_name());
    let broker = RabbitMq::connect(endpoint.clone(), Queue::quorum(&name)).await.unwrap();
    assert_waits(broker, RabbitMqPublisher::new(endpoint), &name).await;
}
