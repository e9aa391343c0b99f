//! Pays orders through an external payment service. These calls cannot be part of a database transaction.
//!
//! Each payment runs under a lease, so that only one consumer at a time calls the service for an order. If a consumer
//! crashes or a response gets lost, it is unknown whether the payment was booked. So a consumer calls the service
//! again, with the same idempotency key.
//!
//! ```text
//! cargo run --example payments
//! cargo run --example payments -- --without-leases      # for comparison
//! cargo run --example payments -- --help
//! ```

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Message, Transactions};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::time::sleep;

mod service;

type Result<T, E = BoxError> = std::result::Result<T, E>;

/// Pays orders by calling an unreliable payment service.
///
/// Starts the service and several consumers. Each consumer receives every order, as if a broker had delivered it
/// several times. At the end, prints how often the service was called.
#[derive(Parser)]
struct Args {
    /// The number of orders
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..))]
    orders: u32,

    /// The number of consumers. Each one is a separate process
    #[arg(long, value_name = "N", default_value = "2", value_parser = clap::value_parser!(u32).range(1..))]
    consumers: u32,

    /// Kills a consumer this many times, and starts a new one each time
    #[arg(long, value_name = "N", default_value = "0")]
    kills: u32,

    /// Calls the service without a lease
    #[arg(long)]
    without_leases: bool,

    /// For a consumer: the address of the service
    #[arg(long, hide = true, requires = "database")]
    service: Option<String>,

    /// For a consumer: the file of the database
    #[arg(long, hide = true)]
    database: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let done = match (&args.service, &args.database) {
        (Some(service), Some(database)) => consume(&args, service, database).await,
        _ => run_all(&args).await,
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("payments: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a consumer.
async fn consume(args: &Args, service: &str, database: &Path) -> Result<()> {
    let inbox = Inbox::new(SqliteInbox::open(database).await?, "payments")?;
    let broker = MemoryBroker::new(); // In production, use a real one, such as JetStream.
    for order in 1..=args.orders {
        broker.publish("orders", &format!("order-{order}"), "");
    }
    // This runs outside the transaction, because calls can be slow.
    let pay = async |order: &Message| service::pay(service, &order.original_id, &order.id.to_string()).await;
    // This runs in the transaction that records the order as processed.
    let store_receipt = async |tx: &mut SqliteTx, order: &Message, receipt: &String| {
        tx.execute("INSERT INTO receipts VALUES (?1, ?2)", [&order.original_id, receipt])?;
        Ok::<_, BoxError>(())
    };
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .concurrency(10)
        .handler_timeout(Duration::from_secs(1))
        .backoff(Duration::from_millis(100), Duration::from_secs(1))
        .until(all_paid(broker, inbox))
        .prepare(pay);
    if args.without_leases {
        consumer.run(store_receipt).await?;
    } else {
        // A running consumer renews its leases. If it crashes, others take over its payments after two seconds.
        consumer.leased(Duration::from_secs(2)).run(store_receipt).await?;
    }
    Ok(())
}

/// Waits until all orders are acknowledged, and no order is waiting for another attempt.
async fn all_paid(broker: MemoryBroker, inbox: Inbox<SqliteInbox>) {
    broker.drained().await;
    while inbox
        .count_pending()
        .await
        .is_ok_and(|count| count.waiting + count.running > 0)
    {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs the service and the consumers, with a new database.
async fn run_all(args: &Args) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let database = folder.path().join("payments.db");
    let inbox = Inbox::new(SqliteInbox::open(&database).await?, "payments")?;
    inbox.setup().await?;
    let tx = inbox.store().begin().await?;
    tx.execute_batch("CREATE TABLE receipts (order_id TEXT, receipt TEXT)")?;
    inbox.store().commit(tx).await?;

    let (payments, listener) = (service::Payments::default(), TcpListener::bind("127.0.0.1:0").await?);
    let address = listener.local_addr()?.to_string();
    tokio::spawn(payments.clone().serve(listener));

    let start = || {
        let mut consumer = Command::new(std::env::current_exe()?);
        consumer
            .args(std::env::args_os().skip(1))
            .args(["--service", &address, "--database"])
            .arg(&database);
        consumer.kill_on_drop(true).spawn()
    };
    let mut consumers: Vec<Child> = (1..args.consumers).map(|_| start()).collect::<Result<_, _>>()?;
    for _ in 0..args.kills {
        let mut consumer = start()?;
        sleep(Duration::from_millis(200)).await;
        consumer.kill().await?;
    }
    consumers.push(start()?);
    for mut consumer in consumers {
        if !consumer.wait().await?.success() {
            return Err("a consumer failed".into());
        }
    }
    println!("{payments}");
    Ok(())
}
