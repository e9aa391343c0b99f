//! The servers and the clients of the example `service`.

use std::ffi::OsStr;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::sqlx;
use inbox_test_servers::{Nats, Postgres};
use inbox_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
pub(crate) const WAIT: Wait = Wait::seconds(TIMEOUT.as_secs()).every_millis(20).strict();

pub(crate) struct Servers {
    postgres: Postgres,
    pub(crate) nats: Nats,
    pub(crate) pool: sqlx::PgPool,
    pub(crate) client: async_nats::Client,
}

impl Servers {
    pub(crate) async fn start() -> Self {
        let (postgres, nats) = (Postgres::start(), Nats::start());
        Self {
            pool: sqlx::PgPool::connect(&postgres.url()).await.unwrap(),
            client: async_nats::connect(nats.url()).await.unwrap(),
            postgres,
            nats,
        }
    }

    /// Does what the commands at the top of the example do.
    pub(crate) async fn prepare_the_shop(&self) {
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
    pub(crate) fn run(&self, program: impl AsRef<OsStr>, port: u16) -> (Child, oneshot::Receiver<()>) {
        let mut process = Command::new(program)
            .env("DATABASE_URL", self.postgres.url())
            .env("NATS_URL", self.nats.url())
            .env("LISTEN", format!("127.0.0.1:{port}"))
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

    pub(crate) async fn count(&self, query: &'static str) -> Option<i64> {
        sqlx::query_scalar(query).fetch_one(&self.pool).await.ok()
    }

    pub(crate) async fn wait_for_count(&self, query: &'static str, least: i64) {
        WAIT.eventually(query, async || self.count(query).await >= Some(least))
            .await;
    }
}

pub(crate) async fn wait_for_readiness(port: u16, code: &str, text: &str) {
    let is_answer = |response: String| response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(text);
    WAIT.eventually(text, async || {
        request(port, "GET /ready", "").await.is_ok_and(is_answer)
    })
    .await;
}

pub(crate) async fn request(port: u16, target: &str, key: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let headers = format!("host: test\r\nconnection: close\r\nidempotency-key: {key}\r\ncontent-length: 5");
    let request = format!("{target} HTTP/1.1\r\n{headers}\r\n\r\na pen");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Places one order after another, and returns their number. Each must get its whole response.
pub(crate) async fn place_orders(port: u16, client: i64, is_last: Arc<AtomicBool>) -> i64 {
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

pub(crate) fn signal(process: &Child, signal: Signal) {
    let id = Pid::from_raw(process.id().unwrap().try_into().unwrap());
    kill_process(id.unwrap(), signal).unwrap();
}

pub(crate) async fn assert_ends_well(mut process: Child) {
    assert!(timeout(TIMEOUT, process.wait()).await.unwrap().unwrap().success());
}
