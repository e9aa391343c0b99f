//! A billing consumer. It reads order events that a broker delivered up to four times each. It writes exactly one
//! invoice for each `order.created`, even if the process is killed.
//!
//! ```text
//! cargo run --example billing                       # a file with 554 deliveries of 400 events
//! cargo run --example billing -- --crash-at 100     # crashes in a transaction; run it again to continue
//! cargo run --example billing --features nats -- --nats nats://localhost   # from a JetStream stream
//! cargo run --example billing --features kafka -- --kafka localhost:9092   # from a Kafka topic
//! cargo run --example billing --features rabbitmq -- --amqp amqp://localhost --emit invoice.created
//! cargo run --example billing --features sqs -- --sqs https://sqs.eu-west-1.amazonaws.com/123456789012/orders
//! cargo run --example billing --features nats,metrics -- --nats nats://localhost --follow --metrics 127.0.0.1:9000
//! cargo run --example billing -- --help
//! ```

use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use inbox::{BoxError, Inbox};

use crate::args::Args;
use crate::ledger::{Ledger, Money, OldRecords};

mod args;
mod file;
mod ledger;
#[cfg(any(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "sqs"))]
mod live;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;
mod sqlite;
#[path = "../support/mod.rs"]
mod support;

type Result<T, E = BoxError> = std::result::Result<T, E>;

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("billing: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<()> {
    match args.metrics {
        None => {}
        #[cfg(feature = "metrics")]
        Some(address) => metrics::serve(address)?,
        #[cfg(not(feature = "metrics"))]
        Some(_) => return Err("this program was built without metrics; add --features metrics".into()),
    }
    let store = args.store.clone().map_or_else(default_store, Ok)?;
    match store.split_once(':') {
        #[cfg(feature = "redis")]
        Some((scheme, _)) if scheme.starts_with("redis") || scheme.starts_with("valkey") => {
            bill(redis::RedisLedger::connect(&store, args.shards).await?, &args).await
        }
        _ if args.shards != 1 => Err("--shards needs a Redis store".into()),
        Some(("sqlite", ":memory:")) => Err("cannot use a database in memory; use a file: `sqlite:PATH`".into()),
        Some(("sqlite", path)) if !path.is_empty() => {
            bill(sqlite::SqliteLedger::open(Path::new(path)).await?, &args).await
        }
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => bill(postgres::PostgresLedger::connect(&store).await?, &args).await,
        #[cfg(feature = "mysql")]
        Some(("mysql" | "mariadb", _)) => bill(mysql::MySqlLedger::connect(&store).await?, &args).await,
        #[cfg(feature = "mongodb")]
        Some(("mongodb" | "mongodb+srv", _)) => bill(mongodb::MongoLedger::connect(&store).await?, &args).await,
        _ => Err(format!(
            "unknown store {store:?}; use sqlite:PATH, or build with --features postgres,mysql,redis,mongodb and use \
             postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE, redis://HOST:PORT or mongodb://HOST/DATABASE"
        )
        .into()),
    }
}

fn default_store() -> Result<String> {
    // The program is in TARGET/PROFILE/examples.
    let program = std::env::current_exe()?;
    let target = program.ancestors().nth(3).unwrap_or(Path::new("."));
    Ok(format!("sqlite:{}", target.join("billing.db").display()))
}

/// Processes the deliveries, and prints the result.
async fn bill<L: Ledger>(ledger: L, args: &Args) -> Result<()> {
    let mut inboxes = Vec::new();
    for store in ledger.shards() {
        let inbox = Inbox::new(store, args.group.as_str())?;
        inbox.setup().await?;
        inboxes.push(inbox);
    }
    ledger.set_up().await?;
    let old_records = Box::pin(process(&ledger, &inboxes, args)).await?;
    let books = ledger.books().await?;
    println!("invoices            {:>12}", books.invoices);
    for (currency, cents) in &books.totals {
        println!("total {currency}           {:>12} ({cents} cents)", Money(*cents));
    }
    books.check(old_records)
}

async fn process<L: Ledger>(ledger: &L, inboxes: &[Inbox<L::Inbox>], args: &Args) -> Result<OldRecords> {
    match args {
        #[cfg(feature = "nats")]
        Args { nats: Some(url), .. } => {
            live::bill(live::nats::Orders::find(url, args).await?, ledger, inboxes, args).await
        }
        #[cfg(not(feature = "nats"))]
        Args { nats: Some(_), .. } => Err(support::built_without("NATS")),
        #[cfg(feature = "kafka")]
        Args {
            kafka: Some(address), ..
        } => live::bill(live::kafka::Orders::find(address, args).await?, ledger, inboxes, args).await,
        #[cfg(not(feature = "kafka"))]
        Args { kafka: Some(_), .. } => Err(support::built_without("Kafka")),
        #[cfg(feature = "rabbitmq")]
        Args { amqp: Some(url), .. } => {
            live::bill(live::rabbitmq::Orders::find(url, args).await?, ledger, inboxes, args).await
        }
        #[cfg(not(feature = "rabbitmq"))]
        Args { amqp: Some(_), .. } => Err(support::built_without("RabbitMQ")),
        #[cfg(feature = "sqs")]
        Args { sqs: Some(url), .. } => live::bill(live::sqs::Orders::find(url).await?, ledger, inboxes, args).await,
        #[cfg(not(feature = "sqs"))]
        Args { sqs: Some(_), .. } => Err(support::built_without("SQS")),
        _ => file::bill(ledger, inboxes, args).await.map(|()| OldRecords::Kept),
    }
}
