//! Runs two instances of `examples/exports.rs` on one database.

use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use inbox::postgres::{PostgresInbox, sqlx};
use inbox::{Inbox, MessageId};
use inbox_system_tests::program::example;
use inbox_test_servers::Postgres;
use inbox_test_support::Wait;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

const WAIT: Wait = Wait::seconds(60);
const EXPORT: &str = "/users/ann/export";
const FILE: &str = "/users/ann/export/file";
const HOUR: u16 = 3600;

struct Instance {
    process: Child,
    address: String,
    output: Arc<Mutex<String>>,
}

impl Instance {
    async fn start(url: &str) -> Self {
        let mut command = Command::new(example("exports"));
        command.env("DATABASE_URL", url).env("LISTEN", "127.0.0.1:0");
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let address = loop {
            let line = lines.next_line().await.unwrap().unwrap();
            if let Some(address) = line.strip_prefix("listening on http://") {
                break address.to_owned();
            }
        };
        let output = Arc::new(Mutex::new(String::new()));
        let collected = Arc::clone(&output);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                println!("{line}");
                collected.lock().unwrap().push_str(&line);
            }
        });
        Self {
            process,
            address,
            output,
        }
    }

    fn has_started(&self, job: MessageId) -> bool {
        self.output.lock().unwrap().contains(&format!("job {job} has started"))
    }

    async fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let (mut stream, mut response) = (TcpStream::connect(&self.address).await.unwrap(), String::new());
        stream.write_all(request.as_bytes()).await.unwrap();
        // A request that waited for the pool would take 30 seconds.
        let read = tokio::time::timeout(Duration::from_secs(20), stream.read_to_string(&mut response));
        read.await.unwrap().unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.into())
    }

    /// Starts or reschedules the export. Returns the new job, or `None` after a conflict.
    async fn schedule(&self, method: &str, delay_seconds: u16) -> Option<MessageId> {
        let when = json!({ "delay_seconds": delay_seconds }).to_string();
        let (status, body) = self.send(method, EXPORT, &when).await;
        assert!(matches!(status, 202 | 409), "{status} {body}");
        let job: Value = (status == 202).then(|| serde_json::from_str(&body).unwrap())?;
        Some(job["id"].as_str().unwrap().parse().unwrap())
    }

    async fn watch(&self) -> Value {
        let (status, body) = self.send("GET", EXPORT, "").await;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    async fn wait_for(&self, field: &str, value: &str) {
        WAIT.eventually(value, async || self.watch().await[field] == value)
            .await;
    }
}

struct Shop {
    instances: [Instance; 2],
    pool: sqlx::PgPool,
    /// The operator's view.
    jobs: Inbox<PostgresInbox>,
    _server: Postgres,
}

impl Shop {
    async fn open() -> Self {
        let server = Postgres::start();
        let url = server.url();
        let instances = tokio::join!(Instance::start(&url), Instance::start(&url)).into();
        let pool = sqlx::PgPool::connect(&url).await.unwrap();
        let jobs = Inbox::new(PostgresInbox::new(pool.clone()), "exports").unwrap();
        Self {
            instances,
            pool,
            jobs,
            _server: server,
        }
    }

    /// Holds each step at its next page, until the transaction ends.
    async fn lock_orders(&self) -> sqlx::PgTransaction<'static> {
        let mut lock = self.pool.begin().await.unwrap();
        sqlx::raw_sql("LOCK orders").execute(&mut *lock).await.unwrap();
        lock
    }

    async fn stored_jobs(&self) -> Vec<MessageId> {
        let jobs = self.jobs.list_pending(None, None, 99).await.unwrap();
        jobs.iter().map(|job| job.message.id).collect()
    }

    async fn files(&self) -> i64 {
        let count = sqlx::query_scalar("SELECT count(*) FROM files");
        count.fetch_one(&self.pool).await.unwrap()
    }

    /// Sends 16 requests to each instance at once, and returns the jobs that they have created.
    async fn rush(&self, method: &str) -> Vec<MessageId> {
        let instances = self.instances.iter().cycle().take(32);
        let jobs = join_all(instances.map(|instance| instance.schedule(method, HOUR))).await;
        jobs.into_iter().flatten().collect()
    }
}

#[tokio::test]
async fn rescheduled_export_outlasts_a_kill_and_is_saved_once() {
    let mut shop = Shop::open().await;
    let [first, second] = &shop.instances;
    assert_eq!(first.send("GET", "/users/nobody/export", "").await.0, 404);
    assert_eq!(first.schedule("PUT", 0).await, None);
    let late = first.schedule("POST", HOUR).await.unwrap();
    assert_eq!(second.watch().await["state"], "scheduled");
    assert_eq!(second.send("GET", FILE, "").await.0, 404);

    let lock = shop.lock_orders().await;
    let job = second.schedule("PUT", 0).await.unwrap();
    first.wait_for("progress", "0 orders").await;
    second.wait_for("progress", "0 orders").await;
    if second.has_started(job) {
        shop.instances.swap(0, 1);
    }
    assert!(shop.instances[0].has_started(job));
    // This sends SIGKILL.
    shop.instances[0].process.kill().await.unwrap();
    let survivor = &shop.instances[1];
    assert_eq!(survivor.schedule("POST", 0).await, None);
    lock.rollback().await.unwrap();

    survivor.wait_for("state", "processed").await;
    let expected = json!({ "id": job.to_string(), "state": "processed", "progress": null, "orders": 3000 });
    assert_eq!(survivor.watch().await, expected);
    let (status, csv) = survivor.send("GET", FILE, "").await;
    assert_eq!((status, csv.lines().count()), (200, 3000));
    assert_eq!(survivor.send("GET", "/users/bob/export/file", "").await.0, 404);
    assert_eq!(survivor.send("DELETE", EXPORT, "").await.0, 409);
    assert!(survivor.has_started(job) && !shop.instances.iter().any(|instance| instance.has_started(late)));
    assert_eq!((shop.files().await, shop.stored_jobs().await), (1, Vec::new()));
}

#[tokio::test]
async fn user_starts_again_after_a_discard_and_after_canceling_a_running_export() {
    let shop = Shop::open().await;
    let [first, second] = &shop.instances;
    let discarded = first.schedule("POST", HOUR).await.unwrap();
    assert!(shop.jobs.discard(discarded).await.unwrap());
    assert_eq!(second.watch().await["state"], "discarded");

    let lock = shop.lock_orders().await;
    let canceled = second.schedule("POST", 0).await.unwrap();
    // The operator has nothing left to revive.
    assert_eq!(shop.stored_jobs().await, [canceled]);
    first.wait_for("progress", "0 orders").await;
    assert_eq!(first.send("DELETE", EXPORT, "").await.0, 204);
    assert_eq!(second.watch().await["state"], "canceled");
    assert_eq!(second.send("GET", FILE, "").await.0, 404);
    lock.rollback().await.unwrap();

    first.schedule("POST", 0).await.unwrap();
    second.wait_for("state", "processed").await;
    assert_eq!((shop.files().await, shop.stored_jobs().await), (1, Vec::new()));
}

#[tokio::test]
async fn concurrent_requests_leave_one_active_export() {
    let shop = Shop::open().await;
    let first = &shop.instances[0];
    for _ in 0..5 {
        let started = shop.rush("POST").await;
        assert_eq!(started.len(), 1);
        assert_eq!(shop.stored_jobs().await, started);

        let rescheduled = shop.rush("PUT").await;
        let stored = shop.stored_jobs().await;
        assert!(stored.len() == 1 && rescheduled.contains(&stored[0]), "{stored:?}");
        assert_eq!(first.watch().await["id"], stored[0].to_string());
        assert_eq!(first.send("DELETE", EXPORT, "").await.0, 204);
    }
}
