//! The memory of a process that works off a backlog of large messages from JetStream. The variable `STORE` chooses one store.
//!
//! Each backlog runs twice. The peak is the resident memory with the allocator's defaults. For the heap afterwards, glibc has
//! to return large blocks at once, so that the anonymous memory is a close upper bound.

use std::time::{Duration, Instant};

use inbox::mongodb::MongoInbox;
use inbox::mysql::MySqlInbox;
use inbox::nats::async_nats::jetstream::consumer::pull;
use inbox::nats::async_nats::jetstream::{self, Context};
use inbox::nats::async_nats::{self, HeaderMap};
use inbox::nats::{JetStream, JetStreamPublisher};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{Consumer, Inbox, Message, Outbox, Routes, Transactions, Upkeep};
use inbox_benches::ledgers::Result;
use inbox_test_servers::{MongoDb, Nats, mysql_url, postgres_url, redis_url};
use tokio::process::Command;
use tokio::time::sleep;

use crate::{MB, REST, WAIT, figure};

/// The first argument of the process in which a consumer runs.
pub(crate) const CHILD: &str = "memory-child";

const MESSAGES: u64 = 300;
const MOST_HEAP: usize = 64;

pub(crate) async fn measure() -> Result {
    let nats = Nats::start();
    let context = jetstream::new(async_nats::connect(nats.url()).await?);
    context.create_stream("orders").await?;
    for number in 0..MESSAGES {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", number.to_string());
        context
            .publish_with_headers("orders", headers, vec![b'x'; MB].into())
            .await?
            .await?;
    }
    let folder = tempfile::tempdir()?;
    let mut mongodb = None;
    for store in ["postgres", "redis", "mysql", "mongodb", "sqlite"] {
        if std::env::var("STORE").is_ok_and(|wanted| wanted != store) {
            continue;
        }
        let url = match store {
            "postgres" => postgres_url(),
            "redis" => redis_url(),
            "mysql" => mysql_url(),
            "mongodb" => mongodb.insert(MongoDb::start()).url("billing"),
            _ => folder.path().join("billing").display().to_string(),
        };
        for work in ["leases", "outbox"] {
            let arguments = [&nats.url(), store, &url, work];
            let peak = run_child(&context, arguments, "peak").await?;
            let heap = run_child(&context, arguments, "heap").await?;
            println!("{store} with {work}: a peak of {peak} MB (under 400), and then {heap} MB (under {MOST_HEAP})");
        }
    }
    Ok(())
}

async fn run_child(context: &Context, arguments: [&str; 4], wanted: &str) -> Result<usize> {
    context.create_stream("invoices").await?;
    let mut child = Command::new(std::env::current_exe()?);
    if wanted == "heap" {
        child.env("MALLOC_MMAP_THRESHOLD_", "131072");
    }
    let output = child.arg(CHILD).args(arguments).arg(wanted).output().await?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    context.delete_stream("invoices").await?;
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}

struct Case<'a> {
    context: Context,
    group: String,
    work: &'a str,
    wanted: &'a str,
}

pub(crate) async fn child(arguments: &[String]) -> Result {
    let [nats, store, url, work, wanted] = arguments else {
        return Err("expected five arguments".into());
    };
    let case = Case {
        context: jetstream::new(async_nats::connect(nats).await?),
        group: format!("{store}-{work}-{wanted}"),
        work,
        wanted,
    };
    match store.as_str() {
        "postgres" => Box::pin(case.run(PostgresInbox::connect(url).await?)).await,
        "redis" => Box::pin(case.run(RedisInbox::connect(url.as_str()).await?)).await,
        "mysql" => Box::pin(case.run(MySqlInbox::new(sqlx::MySqlPool::connect(url).await?))).await,
        "mongodb" => Box::pin(case.run(MongoInbox::connect(url).await?)).await,
        _ => Box::pin(case.run(SqliteInbox::open(url).await?)).await,
    }
}

async fn step((): ()) -> Result {
    Ok(())
}

impl Case<'_> {
    async fn run<S: Transactions + Upkeep>(&self, store: S) -> Result {
        let inbox = Inbox::new(store, self.group.as_str())?;
        inbox.setup().await?;
        let durable = pull::Config {
            durable_name: Some(self.group.clone()),
            ..pull::Config::default()
        };
        let durable = self.context.create_consumer_on_stream(durable, "orders").await?;
        let consumer = Consumer::new(JetStream::new(durable)?, inbox.clone())
            .batch(100)
            .concurrency(4);
        if self.work == "leases" {
            let counts = consumer.counts();
            let routes = Routes::new(()).on_step("orders", step).leased(Duration::from_secs(30));
            tokio::select! {
                ended = consumer.run_parallel(routes) => return Err(format!("{ended:?}").into()),
                reported = self.report(|| counts.get().processed) => return reported,
            }
        }
        let outbox = Outbox::new(&inbox)?;
        let relay = outbox.relay(JetStreamPublisher::new(self.context.clone()));
        let counts = relay.counts();
        let forward = async |tx: &mut S::Tx, order: &Message| {
            let invoice = outbox.follow_up_as(order, "invoice", order.payload.clone());
            outbox.send(tx, invoice.subject("invoices")).await.map(drop)
        };
        tokio::select! {
            ended = consumer.run(forward) => Err(format!("{ended:?}").into()),
            ended = relay.run() => Err(format!("{ended:?}").into()),
            reported = self.report(|| counts.get().processed) => reported,
        }
    }

    /// Prints the wanted figure after the last message, while the consumer still runs.
    async fn report(&self, processed: impl Fn() -> u64) -> Result {
        WAIT.until("the last message", || processed() >= MESSAGES).await;
        if self.wanted == "peak" {
            println!("{}", megabytes("VmHWM:")?);
            return Ok(());
        }
        let began = Instant::now();
        loop {
            sleep(Duration::from_secs(2)).await;
            let heap = megabytes("RssAnon:")?;
            if heap < MOST_HEAP || began.elapsed() > REST {
                println!("{heap}");
                return Ok(());
            }
        }
    }
}

fn megabytes(label: &str) -> Result<usize> {
    Ok(figure(&std::fs::read_to_string("/proc/self/status")?, label)? * 1_024 / MB)
}
