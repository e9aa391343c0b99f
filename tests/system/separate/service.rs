//! Runs the examples `service` and `consumer` on PostgreSQL and JetStream.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use inbox::Inbox;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::{PostgresInbox, sqlx};
use inbox_system_tests::program::example;
use inbox_test_servers::{Nats, Postgres, free_port};
use inbox_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Runs the example's own tests here, because a test program of its own would take longer to compile.
#[allow(dead_code, reason = "nothing calls its `main`")]
#[path = "../../../examples/service.rs"]
mod with_the_kit;

const PATIENCE: Duration = Duration::from_secs(90);
const WAIT: Wait = Wait::seconds(PATIENCE.as_secs()).every_millis(20).strict();
const CLIENTS: i64 = 3;

struct Servers {
    postgres: Postgres,
    nats: Nats,
    pool: sqlx::PgPool,
    client: async_nats::Client,
    port: u16,
}

impl Servers {
    async fn start() -> Self {
        let (postgres, nats) = (Postgres::start(), Nats::start());
        Self {
            pool: sqlx::PgPool::connect(&postgres.url()).await.unwrap(),
            client: async_nats::connect(nats.url()).await.unwrap(),
            port: free_port(),
            postgres,
            nats,
        }
    }

    /// Does what the commands at the top of the example do.
    async fn prepare_the_shop(&self) {
        let stream = jetstream::stream::Config {
            name: "SHOP".into(),
            subjects: vec!["orders.>".into(), "invoices.>".into()],
            ..Default::default()
        };
        let durable = jetstream::consumer::pull::Config {
            durable_name: Some("orders".into()),
            filter_subject: "orders.>".into(),
            ..Default::default()
        };
        let stream = jetstream::new(self.client.clone()).create_stream(stream).await.unwrap();
        let (prices, mut requests) = (self.client.clone(), self.client.subscribe("prices").await.unwrap());
        stream.create_consumer(durable).await.unwrap();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                prices.publish(request.reply.unwrap(), "250".into()).await.unwrap();
            }
        });
    }

    /// Also returns a receiver that completes when the program says that it is stopping.
    fn run(&self, name: &str) -> (Child, oneshot::Receiver<()>) {
        let mut process = Command::new(example(name))
            .env("DATABASE_URL", self.postgres.url())
            .env("NATS_URL", self.nats.url())
            .env("LISTEN", format!("127.0.0.1:{}", self.port))
            .env_remove("RUST_LOG")
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut log = BufReader::new(process.stdout.take().unwrap()).lines();
        let (sender, stopping) = oneshot::channel();
        tokio::spawn(async move {
            let mut sender = Some(sender);
            while let Ok(Some(line)) = log.next_line().await {
                println!("{line}");
                if let Some(sender) = sender.take_if(|_| line.contains("the service is stopping")) {
                    let _ = sender.send(());
                }
            }
        });
        (process, stopping)
    }

    async fn count(&self, query: &'static str) -> Option<i64> {
        sqlx::query_scalar(query).fetch_one(&self.pool).await.ok()
    }

    async fn wait_for_count(&self, query: &'static str, least: i64) {
        WAIT.eventually(query, async || self.count(query).await >= Some(least))
            .await;
    }

    async fn wait_for_readiness(&self, code: &str, text: &str) {
        let is_answer = |response: String| response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(text);
        WAIT.eventually(text, async || {
            request(self.port, "GET /ready", "").await.is_ok_and(is_answer)
        })
        .await;
    }
}

async fn request(port: u16, target: &str, key: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let headers = format!("host: test\r\nconnection: close\r\nidempotency-key: {key}\r\ncontent-length: 5");
    let request = format!("{target} HTTP/1.1\r\n{headers}\r\n\r\na pen");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Places one order after another, and returns their number. Each must get its whole response.
async fn place_orders(port: u16, client: i64, is_last: Arc<AtomicBool>) -> i64 {
    let mut placed = 0;
    while !is_last.load(Ordering::SeqCst) {
        let response = request(port, "POST /orders", &format!("{client}-{placed}"))
            .await
            .unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(
            head.starts_with("HTTP/1.1 200") && body.starts_with("order "),
            "{response}"
        );
        placed += 1;
    }
    placed
}

fn signal(process: &Child, signal: Signal) {
    let id = Pid::from_raw(process.id().unwrap().try_into().unwrap());
    kill_process(id.unwrap(), signal).unwrap();
}

async fn assert_ends_well(mut process: Child) {
    assert!(timeout(PATIENCE, process.wait()).await.unwrap().unwrap().success());
}

#[tokio::test]
async fn sigterm_under_load_cuts_nothing_off_and_requests_outlast_the_broker() {
    let mut servers = Servers::start().await;
    servers.prepare_the_shop().await;
    let (process, stopping) = servers.run("service");
    servers.wait_for_readiness("200", "consumer orders: working").await;
    let is_last = Arc::new(AtomicBool::new(false));
    let start = |client| tokio::spawn(place_orders(servers.port, client, Arc::clone(&is_last)));
    let clients: Vec<_> = (0..CLIENTS).map(start).collect();
    servers.wait_for_count("SELECT count(*) FROM bookings", 20).await;

    // Locks hold a handler and each client's request in their transactions, so that the signal is sure to meet them.
    let mut locks = servers.pool.begin().await.unwrap();
    sqlx::raw_sql("LOCK bookings").execute(&mut *locks).await.unwrap();
    let handlers = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'bookings'::regclass";
    servers.wait_for_count(handlers, 1).await;
    sqlx::raw_sql("LOCK orders").execute(&mut *locks).await.unwrap();
    let requests = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'orders'::regclass";
    servers.wait_for_count(requests, CLIENTS).await;
    is_last.store(true, Ordering::SeqCst);
    signal(&process, Signal::TERM);
    timeout(PATIENCE, stopping).await.unwrap().unwrap();
    // The server still takes new connections during the drain time.
    let probe = request(servers.port, "GET /ready", "").await.unwrap();
    assert!(probe.starts_with("HTTP/1.1 503"), "{probe}");
    locks.rollback().await.unwrap();

    let mut placed = 0;
    for client in clients {
        placed += client.await.unwrap();
    }
    assert_ends_well(process).await;
    assert_eq!(servers.count("SELECT count(*) FROM orders").await, Some(placed));
    for group in ["orders", "orders-outbox", "orders-api"] {
        let inbox = Inbox::new(PostgresInbox::new(servers.pool.clone()), group).unwrap();
        let left = inbox.count_pending().await.unwrap();
        assert_eq!((left.running, left.leased, left.dead), (0, 0, 0), "{group}");
    }

    // The next process bills the remaining orders.
    let (process, _) = servers.run("service");
    let billed = "SELECT count(DISTINCT order_id) FROM bookings";
    servers.wait_for_count(billed, placed).await;
    servers.wait_for_readiness("200", "consumer orders: working").await;
    servers.nats.kill();
    servers
        .wait_for_readiness("200", "consumer orders: the broker is unavailable")
        .await;
    let response = request(servers.port, "POST /orders", "without the broker")
        .await
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    placed += 1;
    servers
        .wait_for_readiness("200", "relay orders-outbox: the broker is unavailable")
        .await;
    servers.nats.start_again();
    servers.wait_for_count(billed, placed).await;
    servers.wait_for_readiness("200", "consumer orders: working").await;
    signal(&process, Signal::INT);
    assert_ends_well(process).await;
    assert_eq!(servers.count("SELECT count(*) FROM bookings").await, Some(placed));
}

#[tokio::test]
async fn consumer_writes_an_invoice_and_stops_after_ctrl_c() {
    let servers = Servers::start().await;
    let (process, _) = servers.run("consumer");
    let jetstream = jetstream::new(servers.client.clone());
    // The server describes a new stream before that accepts messages. The example creates its consumer after both.
    let consumer =
        || jetstream.get_consumer_from_stream::<jetstream::consumer::pull::Config, _, _>("billing", "BILLING");
    WAIT.eventually("the durable consumer", async || consumer().await.is_ok())
        .await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", "order-17");
    let published = jetstream.publish_with_headers("billing.orders", headers, "250".into());
    published.await.unwrap().await.unwrap();
    let invoices = "SELECT count(*) FROM invoices WHERE order_id = 'order-17' AND cents = 250";
    servers.wait_for_count(invoices, 1).await;
    signal(&process, Signal::INT);
    assert_ends_well(process).await;
}
