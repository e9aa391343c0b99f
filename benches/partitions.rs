//! Measures what checkpoints cost in PostgreSQL with many Kafka partitions that are 5 ms away.
//!
//! ```text
//! PATH=$PATH:$(scripts/program kafka)
//! cargo bench --features kafka,postgres --bench partitions
//! ```
//!
//! The variables `PARTITIONS` and `ROUNDS` set their numbers, and `IDLE_SECONDS` sets for how long writes are counted.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::rdkafka::message::{Header, OwnedHeaders};
use inbox::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use inbox::kafka::{ID_HEADER, Kafka};
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{self, PgPool};
use inbox::uuid::Uuid;
use inbox::{Checkpoint, Checkpointing, Consumer, ConsumerCounts, Error, Inbox, LiveCounts};
use inbox_test_servers::{Postgres, shared_kafka, unique_name};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// What each round trip to Kafka takes longer.
const LATENCY: Duration = Duration::from_millis(5);

const COUNT_WRITES: &str = "
    CREATE TABLE writes (at timestamptz DEFAULT now());
    CREATE FUNCTION count_write() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO writes DEFAULT VALUES; RETURN NULL; END';
    CREATE TRIGGER count_write AFTER INSERT OR UPDATE ON inbox_checkpoints
        FOR EACH ROW EXECUTE FUNCTION count_write()";

#[tokio::main]
async fn main() {
    let setting = |name, default: u32| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (partitions, rounds) = (setting("PARTITIONS", 300), setting("ROUNDS", 3));
    let postgres = Postgres::start();
    let pool = PgPool::connect(&postgres.url()).await.unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
    inbox.setup().await.unwrap();
    sqlx::raw_sql(COUNT_WRITES).execute(&pool).await.unwrap();
    shared_kafka().proxy().delay_answers(LATENCY);

    let mut many = Topic::create(partitions);
    println!("seconds with {partitions} partitions; checkpoints may add 3 until the first message");
    println!(
        "      restart: first    all    rebalance: first    busy stop   then first    slowest first    most left open"
    );
    for checkpointing in [Checkpointing::Off, Checkpointing::On] {
        let group = Group::new(&pool, checkpointing);
        group.catch_up(&mut many).await.stop().await;
        let mut times = Vec::new();
        let mut open = group.open_checkpoints().await;
        let mut slowest = Duration::ZERO;
        for _ in 0..rounds {
            let [first, all, rebalance] = group.restart_and_rebalance(&mut many).await;
            open = open.max(group.open_checkpoints().await);
            let stop = group.stop_after_work(&mut many).await;
            open = open.max(group.open_checkpoints().await);
            let then_first = group.restart(&mut many).await;
            slowest = slowest.max(first).max(then_first);
            times.push([first, all, rebalance, stop, then_first]);
        }
        let slowest = slowest.as_secs_f64();
        let [first, all, rebalance, stop, then_first] = [0, 1, 2, 3, 4].map(|column| {
            times.sort_by_key(|row| row[column]);
            times[times.len() / 2][column].as_secs_f64()
        });
        println!(
            "{:<4} {first:>15.2} {all:>6.2} {rebalance:>19.2} {stop:>12.2} {then_first:>12.2} {slowest:>16.2} {open:>17}",
            format!("{checkpointing:?}")
        );
    }

    let seconds = setting("IDLE_SECONDS", 20);
    for mut topic in [Topic::create(10), many] {
        let process = Group::new(&pool, Checkpointing::On).catch_up(&mut topic).await;
        sqlx::query("TRUNCATE writes").execute(&pool).await.unwrap();
        sleep(Duration::from_secs(seconds.into())).await;
        let writes = sqlx::query_scalar::<_, f64>("SELECT count(*)::float8 FROM writes");
        let rate = writes.fetch_one(&pool).await.unwrap() / f64::from(seconds);
        println!(
            "idle writes per second with {:>3} partitions: {rate:.2}",
            topic.partitions
        );
        process.stop().await;
    }
}

struct Topic {
    name: String,
    partitions: u32,
    producer: FutureProducer,
    /// The number of messages in each partition.
    length: u64,
}

impl Topic {
    fn create(partitions: u32) -> Self {
        let (name, mut config) = (unique_name(), ClientConfig::new());
        shared_kafka().create_topic(&name, partitions.try_into().unwrap(), &[]);
        inbox::kafka::init_openssl();
        let producer = config.set("bootstrap.servers", shared_kafka().address()).create();
        Self {
            name,
            partitions,
            producer: producer.unwrap(),
            length: 0,
        }
    }

    /// Adds one message to each partition.
    async fn publish(&mut self) {
        let send = |partition: u32| {
            let id = Uuid::new_v4().to_string();
            let headers = OwnedHeaders::new().insert(Header {
                key: ID_HEADER,
                value: Some(&id),
            });
            let record = FutureRecord::<(), _>::to(&self.name).payload("x").headers(headers);
            let record = record.partition(partition.try_into().unwrap());
            self.producer.send_result(record).unwrap()
        };
        for sent in join_all((0..self.partitions).map(send)).await {
            sent.unwrap().unwrap();
        }
        self.length += 1;
    }
}

/// A group with the same name in Kafka and in the inbox.
struct Group {
    config: ClientConfig,
    inbox: Inbox<PostgresInbox>,
    checkpointing: Checkpointing,
}

impl Group {
    fn new(pool: &PgPool, checkpointing: Checkpointing) -> Self {
        let (name, mut config) = (unique_name(), ClientConfig::new());
        config
            .set(
                "bootstrap.servers",
                format!("127.0.0.1:{}", shared_kafka().proxy().port()),
            )
            .set("group.id", &name)
            // A member learns of a rebalance by its heartbeat.
            .set("heartbeat.interval.ms", "100");
        let store = PostgresInbox::builder(pool.clone()).share_settings_between_handlers();
        Self {
            config,
            inbox: Inbox::new(store.build().unwrap(), name).unwrap(),
            checkpointing,
        }
    }

    fn start(&self, topic: &Topic) -> Process {
        let broker = Kafka::new(&self.config, &[&topic.name]).unwrap();
        let (stop, stopped) = oneshot::channel();
        let consumer = Consumer::new(broker, self.inbox.clone())
            .batch(100)
            .checkpoints(self.checkpointing)
            .until(async { stopped.await.unwrap_or_default() });
        Process {
            counts: consumer.counts(),
            stop,
            run: tokio::spawn(consumer.run(async |_, _| Ok::<_, Error>(()))),
        }
    }

    /// Starts the group's first process, and waits until it has finished some messages in each partition.
    async fn catch_up(&self, topic: &mut Topic) -> Process {
        topic.publish().await;
        let process = self.start(topic);
        process.until(topic.length * u64::from(topic.partitions)).await;
        self.settle(topic).await;
        process
    }

    /// Waits until the group has a record of each message, and its checkpoints are at the end.
    async fn settle(&self, topic: &Topic) {
        let (store, group) = (self.inbox.store(), self.inbox.group());
        let count = "SELECT count(*) FROM inbox_events WHERE consumer_group = $1";
        let is_at_end = |one: &Checkpoint| one.next == topic.length && one.unsurveyed.is_none();
        loop {
            let is_settled = if self.checkpointing == Checkpointing::Off {
                let records = sqlx::query_scalar::<_, i64>(count).bind(group.as_str());
                let records = records.fetch_one(store.pool()).await.unwrap();
                records.unsigned_abs() == topic.length * u64::from(topic.partitions)
            } else {
                let checkpoints = self.inbox.checkpoints().await.unwrap();
                checkpoints.into_iter().filter(is_at_end).count() == topic.partitions as usize
            };
            if is_settled {
                return;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the times from a start to the first message and to one of each partition, and from the start of a second
    /// process to its first message.
    async fn restart_and_rebalance(&self, topic: &mut Topic) -> [Duration; 3] {
        topic.publish().await;
        let (began, first) = (Instant::now(), self.start(topic));
        let first_message = first.until(1).await - began;
        let all = first.until(topic.partitions.into()).await - began;
        self.settle(topic).await;

        let (began, second) = (Instant::now(), self.start(topic));
        let traffic = async {
            while second.counts.get().processed == 0 {
                topic.publish().await;
                sleep(Duration::from_millis(200)).await;
            }
        };
        let (has_message, ()) = tokio::join!(second.until(1), traffic);
        self.settle(topic).await;
        tokio::join!(first.stop(), second.stop());
        [first_message, all, has_message - began]
    }

    /// Stops a process while the checkpoints of all its partitions are behind, and returns how long that takes.
    async fn stop_after_work(&self, topic: &mut Topic) -> Duration {
        topic.publish().await;
        let process = self.start(topic);
        let began = process.until(topic.partitions.into()).await;
        process.stop().await;
        began.elapsed()
    }

    /// Returns the time from a start to the first message.
    async fn restart(&self, topic: &mut Topic) -> Duration {
        topic.publish().await;
        let (began, process) = (Instant::now(), self.start(topic));
        let first_message = process.until(1).await - began;
        self.settle(topic).await;
        process.stop().await;
        first_message
    }

    /// After a clean stop, there should be none.
    async fn open_checkpoints(&self) -> usize {
        let checkpoints = self.inbox.checkpoints().await.unwrap();
        checkpoints.iter().filter(|one| one.is_open).count()
    }
}

struct Process {
    counts: LiveCounts,
    stop: oneshot::Sender<()>,
    run: JoinHandle<inbox::Result<ConsumerCounts>>,
}

impl Process {
    /// Returns when it has processed so many messages.
    async fn until(&self, messages: u64) -> Instant {
        while self.counts.get().processed < messages {
            assert!(!self.run.is_finished(), "the consumer has ended");
            sleep(Duration::from_millis(5)).await;
        }
        Instant::now()
    }

    async fn stop(self) {
        drop(self.stop);
        self.run.await.unwrap().unwrap();
    }
}
