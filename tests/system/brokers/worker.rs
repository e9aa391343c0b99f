//! A consumer process that tests can kill. Unlike `billing`, it also starts while its database is down.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::nats::JetStream;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{self, PgPool};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq};
use inbox::{Broker, Consumer, Inbox};
use rustix::process::{Signal, getpid, kill_process};

use super::orders::Orders;

/// The environment variable with a worker's arguments.
const ARGUMENTS: &str = "INBOX_TEST_BROKERS_WORKER";

const CONNECTED: &str = "connected to the broker";

pub(super) const GROUP: &str = "workers";

/// Dropping this kills the process.
pub(super) struct Worker(Child);

impl Worker {
    /// Returns when the process is about to run its consumer. The message with the id `killer` kills it.
    pub(super) fn start(orders: &Orders, database: &str, killer: Option<&str>) -> Self {
        let arguments = [
            orders.flag,
            &orders.url,
            &orders.name,
            database,
            killer.unwrap_or_default(),
        ];
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "brokers::worker::run", "--nocapture"])
            .env(ARGUMENTS, arguments.join(" "))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains(CONNECTED)));
        Self(child)
    }

    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }

    pub(super) fn shut_down(mut self) {
        // `wait` closes the standard input.
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a worker in the processes that other tests start. Otherwise, does nothing.
#[tokio::test(flavor = "multi_thread")]
async fn run() {
    let arguments = std::env::var(ARGUMENTS).unwrap_or_default();
    let [flag, url, name, database, killer] = arguments.split(' ').collect::<Vec<_>>()[..] else {
        return;
    };
    match flag {
        "--nats" => {
            let context = jetstream::new(async_nats::connect(url).await.unwrap());
            let consumer = context.get_consumer_from_stream(name, name).await.unwrap();
            consume(JetStream::new(consumer).unwrap(), database, killer).await;
        }
        "--kafka" => {
            let mut config = ClientConfig::new();
            config.set("bootstrap.servers", url).set("group.id", name);
            // So that each process takes over from the previous one at once.
            config.set("group.instance.id", "worker");
            consume(Kafka::new(&config, &[name]).unwrap(), database, killer).await;
        }
        _ => {
            let broker = RabbitMq::connect(Endpoint::new(url).unwrap(), Queue::quorum(name));
            consume(broker.await.unwrap(), database, killer).await;
        }
    }
}

async fn consume(broker: impl Broker, database: &str, killer: &str) {
    let store = PostgresInbox::builder(PgPool::connect_lazy(database).unwrap());
    let store = store.reset_between_handlers("").build().unwrap();
    let (input, closed) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| input.send(std::io::stdin().lines().count()));
    println!("{CONNECTED}");
    let consumer = Consumer::new(broker, Inbox::new(store, GROUP).unwrap())
        .batch(10)
        .concurrency(3)
        .attempts(3)
        // The tests expect an effect for every other message, including those with a dead letter's Kafka key.
        .dead_letters_release_keys()
        .shutdown_timeout(Duration::from_secs(1))
        .until(async { drop(closed.await) })
        .run(async |tx, message| {
            let insert = sqlx::query("INSERT INTO effects VALUES ($1)").bind(&message.original_id);
            insert.execute(&mut **tx).await?;
            if message.original_id == killer {
                kill_process(getpid(), Signal::KILL).unwrap();
            }
            Ok::<_, sqlx::Error>(())
        });
    consumer.await.unwrap();
}
