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
    BoxError, Broker, Committed, Consumer, Fetched, Inbox, Message, MessageId, Transactions, Upkeep, async_trait,
};
use inbox_test_servers::{MySql, postgres_url, unique_name};
use tokio::time::sleep;

type Result<T = ()> = std::result::Result<T, BoxError>;

const RETENTION: Duration = Duration::from_secs(30);

/// The first period gives the rate on an empty table.
const FIRST_PERIOD: Duration = Duration::from_secs(5);
const PERIOD: Duration = Duration::from_secs(30);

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
            Store::Sqlite => run(SqliteInbox::open(folder.path().join("inbox.db")).await?, &arguments).await?,
            Store::Postgres => {
                let pool = sqlx::PgPool::connect(&postgres_url()).await?;
                run(PostgresInbox::builder(pool).table(unique_name()).build()?, &arguments).await?;
            }
            Store::Mysql => {
                let server = MySql::start_with(&format!("innodb_buffer_pool_size = {}", arguments.buffer_pool));
                let pool = sqlx::MySqlPool::connect(&server.url()).await?;
                run(MySqlInbox::builder(pool).table(unique_name()).build()?, &arguments).await?;
            }
        }
    }
    Ok(())
}

async fn run<S: Transactions + Upkeep>(store: S, arguments: &Arguments) -> Result {
    let inbox = Inbox::new(store, "billing")?;
    inbox.setup().await?;
    let mut consumer = Consumer::new(Endless, inbox.clone()).batch(250);
    if arguments.until.is_none() {
        consumer = consumer.retention(RETENTION);
    }
    let counts = consumer.counts();
    let began = Instant::now();
    let is_over = |processed| match arguments.until {
        Some(records) => processed >= records,
        None => began.elapsed().as_secs() >= 60 * arguments.minutes,
    };
    let observe = async {
        let (mut first, mut last) = (None, (0, began));
        while !is_over(last.0) {
            sleep(if first.is_none() { FIRST_PERIOD } else { PERIOD }).await;
            let now = (counts.get().processed, Instant::now());
            let rate = f64::from(u32::try_from(now.0 - last.0)?) / (now.1 - last.1).as_secs_f64();
            let oldest = inbox.store().record_ages(inbox.group()).await?.oldest;
            println!(
                "{:>5} s {:>10} messages {rate:>8.0}/s {:>5.2}   oldest record: {} s",
                began.elapsed().as_secs(),
                now.0,
                rate / *first.get_or_insert(rate),
                oldest.as_secs(),
            );
            last = now;
        }
        Ok(())
    };
    tokio::select! {
        observed = observe => observed,
        ended = consumer.run_batches(async |_, _| Ok::<_, BoxError>(())) => Ok(ended.map(drop)?),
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
