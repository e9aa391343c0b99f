//! Runs a consumer at full speed while its purge deletes the records, and compares that with its rate on an empty table.
//! The target is a ratio of 0.6, with a table that stops growing.
//!
//! ```sh
//! cargo bench --features mysql,postgres --bench retention                               # all SQL stores
//! cargo bench --features mysql,postgres --bench retention -- postgres --until 20000000  # without a purge
//! ```

use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::sqlite::SqliteInbox;
use inbox::uuid::Uuid;
use inbox::{
    BoxError, Broker, Committed, Consumer, Fetched, Inbox, LiveCounts, Message, MessageId, Transactions, Upkeep,
    async_trait,
};
use inbox_test_servers::{MySql, postgres_url, unique_name};
use tokio::time::sleep;

type Result<T = ()> = std::result::Result<T, BoxError>;

const RETENTION: Duration = Duration::from_secs(30);

const PERIOD: Duration = Duration::from_secs(30);

/// The rate on an empty table is the median of this many short runs before the long one, and as many after it.
const EMPTY_RUNS: usize = 3;
const EMPTY_RUN: Duration = Duration::from_secs(4);

/// A purge begins after a minute, and then has to catch up.
const SETTLING: Duration = Duration::from_secs(3 * 60);

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["sqlite", "postgres", "mysql"])]
    stores: Vec<Store>,
    /// How long each store runs.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Purges nothing, and runs until the table has this many records.
    #[arg(long)]
    until: Option<u64>,
    /// The size of MariaDB's cache, whose default is 128M. The other stores also use that of the system.
    #[arg(long, default_value = "1G")]
    buffer_pool: String,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Sqlite,
    Postgres,
    Mysql,
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::parse();
    let folder = tempfile::tempdir()?;
    for store in &arguments.stores {
        println!("{store:?}: batches of 250 random ids, without effects");
        match store {
            Store::Sqlite => {
                compare(
                    async || SqliteInbox::open(folder.path().join(unique_name())).await,
                    &arguments,
                )
                .await?;
            }
            Store::Postgres => {
                let pool = sqlx::PgPool::connect(&postgres_url()).await?;
                compare(
                    async || PostgresInbox::builder(pool.clone()).table(unique_name()).build(),
                    &arguments,
                )
                .await?;
            }
            Store::Mysql => {
                let server = MySql::start_with(&format!("innodb_buffer_pool_size = {}", arguments.buffer_pool));
                let pool = sqlx::MySqlPool::connect(&server.url()).await?;
                compare(
                    async || MySqlInbox::builder(pool.clone()).table(unique_name()).build(),
                    &arguments,
                )
                .await?;
            }
        }
    }
    Ok(())
}

/// `new_store` returns a store with tables of its own.
async fn compare<S: Transactions + Upkeep>(
    new_store: impl AsyncFn() -> inbox::Result<S>,
    arguments: &Arguments,
) -> Result {
    let mut empty = Vec::new();
    let short = async |_: &Inbox<S>, counts: &LiveCounts| {
        sleep(EMPTY_RUN / 10).await;
        let start = Reading::of(counts);
        sleep(EMPTY_RUN).await;
        Reading::of(counts).rate_since(start)
    };
    for _ in 0..EMPTY_RUNS {
        empty.push(run(new_store().await?, None, short).await?);
    }
    let long = async |inbox: &Inbox<S>, counts: &LiveCounts| observe(inbox, counts, arguments).await;
    let rate = run(new_store().await?, arguments.until.is_none().then_some(RETENTION), long).await?;
    for _ in 0..EMPTY_RUNS {
        empty.push(run(new_store().await?, None, short).await?);
    }
    println!("empty tables: {empty:.0?}/s");
    empty.sort_by(f64::total_cmp);
    let empty = f64::midpoint(empty[EMPTY_RUNS - 1], empty[EMPTY_RUNS]);
    println!("{rate:.0}/s against {empty:.0}/s: {:.2}", rate / empty);
    Ok(())
}

/// Runs a consumer until `observe` returns its rate.
async fn run<S: Transactions + Upkeep>(
    store: S,
    retention: Option<Duration>,
    observe: impl AsyncFnOnce(&Inbox<S>, &LiveCounts) -> Result<f64>,
) -> Result<f64> {
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;
    let mut consumer = Consumer::new(Endless, inbox.clone()).batch(250);
    if let Some(retention) = retention {
        consumer = consumer.retention(retention);
    }
    let counts = consumer.counts();
    tokio::select! {
        rate = observe(&inbox, &counts) => rate,
        ended = consumer.run_batches(async |_, _| Ok::<_, BoxError>(())) => Err(format!("the consumer has ended: {ended:?}").into()),
    }
}

/// Prints each period. Returns the rate after the [`SETTLING`], or without a purge, that of the last period.
async fn observe<S: Upkeep>(inbox: &Inbox<S>, counts: &LiveCounts, arguments: &Arguments) -> Result<f64> {
    let began = Reading::of(counts);
    let (mut from, mut last) = (began, began);
    let is_over = |reading: Reading| match arguments.until {
        Some(records) => reading.messages >= records,
        None => (reading.at - began.at).as_secs() >= 60 * arguments.minutes,
    };
    while !is_over(last) {
        if arguments.until.is_some() || last.at - began.at < SETTLING + PERIOD / 2 {
            from = last;
        }
        sleep(PERIOD).await;
        let now = Reading::of(counts);
        println!(
            "{:>5} s {:>10} messages {:>8.0}/s   oldest record: {} s",
            (now.at - began.at).as_secs(),
            now.messages,
            now.rate_since(last)?,
            inbox.store().record_ages(inbox.group()).await?.oldest.as_secs(),
        );
        last = now;
    }
    last.rate_since(from)
}

#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    messages: u64,
}

impl Reading {
    fn of(counts: &LiveCounts) -> Self {
        Self {
            at: Instant::now(),
            messages: counts.get().processed,
        }
    }

    fn rate_since(self, earlier: Self) -> Result<f64> {
        Ok(f64::from(u32::try_from(self.messages - earlier.messages)?) / (self.at - earlier.at).as_secs_f64())
    }
}

/// Always has new messages.
struct Endless;

#[async_trait]
impl Broker for Endless {
    type Receipt = ();

    async fn fetch(&self, limit: usize) -> inbox::Result<Vec<Fetched<()>>> {
        let message = |_| {
            Ok(Fetched::new(
                Message::new(MessageId::from_uuid(Uuid::new_v4())?, []),
                (),
            ))
        };
        (0..limit).map(message).collect()
    }

    async fn ack(&self, _: Committed<()>) -> inbox::Result<()> {
        Ok(())
    }

    async fn nack(&self, (): &(), _: Duration) -> inbox::Result<()> {
        Ok(())
    }

    async fn extend(&self, (): &()) -> inbox::Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }
}
