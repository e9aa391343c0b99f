//! A billing consumer. It reads order events that a broker delivered up to four times each. It writes exactly one
//! invoice for each `order.created`, even if the process is killed.
//!
//! ```text
//! cargo run --example billing                       # a file with 554 deliveries of 400 events
//! cargo run --example billing -- --crash-at 100     # crashes in a transaction; run it again to continue
//! cargo run --example billing --features nats -- --nats nats://localhost   # from a JetStream stream
//! cargo run --example billing --features nats,metrics -- --nats nats://localhost --follow --metrics 127.0.0.1:9000
//! cargo run --example billing -- --help
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use inbox::{BoxError, Inbox, InboxStore, MessageId, Outcome, Pending, Transactions, Upkeep};
use serde::Deserialize;

#[cfg(feature = "nats")]
mod live;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "redis")]
mod redis;
mod sqlite;

type Result<T, E = BoxError> = std::result::Result<T, E>;

/// How long a delivery from a file is tried again after temporary errors, such as conflicts or a failover.
const PATIENCE: Duration = Duration::from_secs(60);

/// Writes one invoice for each created order, however often its event is delivered.
#[derive(Parser)]
#[command(after_help = r#"Each line of the input is a delivery in JSON:
  {"subject": "order.created", "headers": {"Nats-Msg-Id": "..."},
   "payload": {"order_id": "...", "customer_id": "...", "amount_cents": 1, "currency": "EUR"}}
The program claims each message and writes its invoice in one transaction. So it skips messages that it has already
processed, even in an earlier run. At the end, it compares the invoices with the records in the inbox."#)]
struct Args {
    /// The file with the deliveries, or - for standard input [default: the sample in examples/data]
    #[arg(long, value_name = "PATH")]
    input: Option<PathBuf>,

    /// The database for the inbox and the invoices: `sqlite:PATH`, `postgres://USER@HOST/DATABASE`,
    /// `mysql://USER@HOST/DATABASE`, `redis://HOST:PORT`, `redis+sentinel://HOST,HOST/NAME` or
    /// `redis+cluster://HOST,HOST` [default: billing.db in cargo's target folder]
    #[arg(long, value_name = "STORE")]
    store: Option<String>,

    /// With Redis: spreads the customers over this many shards. The number cannot change later
    #[arg(long, value_name = "N", default_value = "1")]
    shards: usize,

    /// The consumer group. Each group processes every event once
    #[arg(long, value_name = "NAME", default_value = "billing")]
    group: String,

    /// Processes this many deliveries per transaction
    #[arg(long, value_name = "N")]
    batch: Option<NonZeroUsize>,

    /// Kills this process (SIGKILL) in the transaction of the Nth delivery, before the commit
    #[arg(long, value_name = "N")]
    crash_at: Option<NonZeroUsize>,

    /// Reads a JetStream stream instead of a file, until all its messages are processed:
    /// `nats://[USER:PASSWORD@]HOST[:PORT]`
    #[arg(long, value_name = "URL", conflicts_with = "input")]
    nats: Option<String>,

    /// With --nats: the name of the stream
    #[arg(long, value_name = "NAME", default_value = "ORDERS", requires = "nats")]
    stream: String,

    /// With --nats: the name of the durable consumer. The program creates it if it does not exist
    #[arg(long, value_name = "NAME", default_value = "billing", requires = "nats")]
    durable: String,

    /// With --nats: the number of concurrent transactions
    #[arg(long, value_name = "N", default_value = "1", requires = "nats")]
    workers: NonZeroUsize,

    /// With --nats: waits for new messages until Ctrl-C
    #[arg(long, requires = "nats")]
    follow: bool,

    /// With --nats: serves metrics for Prometheus at this address
    #[arg(long, value_name = "IP:PORT", requires = "nats")]
    metrics: Option<SocketAddr>,

    /// With --nats: retries the group's dead letters
    #[arg(long, alias = "put-back", requires = "nats")]
    retry: bool,

    /// With --nats: fails in the first attempt of every Nth event
    #[arg(long, value_name = "N", requires = "nats")]
    fail_every: Option<NonZeroUsize>,

    /// With --nats: fails in every attempt of the Nth event
    #[arg(long, value_name = "N", requires = "nats")]
    poison: Option<NonZeroUsize>,

    /// Adds a delay to the processing of each new message
    #[arg(long, alias = "dawdle", value_name = "MILLISECONDS", default_value = "0")]
    delay: u64,
}

impl Args {
    async fn simulate_slow_work(&self) {
        // Even a sleep of zero takes up to a millisecond.
        if self.delay > 0 {
            tokio::time::sleep(Duration::from_millis(self.delay)).await;
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("billing: {error}");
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
        Some(_) => return Err("this program was built without metrics; build it with --features nats,metrics".into()),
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
        _ => Err(format!(
            "unknown store {store:?}; use sqlite:PATH, or build with --features postgres,mysql,redis and use \
             postgres://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE or redis://HOST:PORT"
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
    match &args.nats {
        None => bill_from_file(&ledger, &inboxes, args).await?,
        #[cfg(feature = "nats")]
        Some(url) => live::bill(&ledger, &inboxes, url, args).await?,
        #[cfg(not(feature = "nats"))]
        Some(_) => return Err("this program was built without NATS; build it with --features nats".into()),
    }
    let books = ledger.books().await?;
    println!("invoices            {:>12}", books.invoices);
    for (currency, cents) in &books.totals {
        println!("total {currency}           {:>12} ({cents} cents)", Money(*cents));
    }
    books.check()
}

async fn bill_from_file<L: Ledger>(ledger: &L, inboxes: &[Inbox<L::Inbox>], args: &Args) -> Result<()> {
    let mut counts = Counts::default();
    // Process the deliveries before an invalid line, and then report that line.
    let mut invalid = None;
    let shard_of = ledger.shard_of();
    let mut batches: Vec<Vec<Delivery>> = inboxes.iter().map(|_| Vec::new()).collect();
    for delivery in deliveries(args.input.as_deref())? {
        let delivery = match delivery {
            Ok(delivery) => delivery,
            Err(error) => {
                invalid = Some(error);
                break;
            }
        };
        let shard = shard_of(&delivery.order.customer_id);
        let batch = &mut batches[shard];
        batch.push(delivery);
        if batch.len() == args.batch.map_or(1, NonZeroUsize::get) {
            handle::<L>(&inboxes[shard], batch, args, &mut counts).await?;
            batch.clear();
        }
    }
    for (inbox, batch) in inboxes.iter().zip(&batches) {
        handle::<L>(inbox, batch, args, &mut counts).await?;
    }
    if let Some(at) = args.crash_at.filter(|at| at.get() > counts.deliveries) {
        eprintln!(
            "billing: there are only {} deliveries, so it did not crash at {at}",
            counts.deliveries
        );
    }
    if let Some(error) = invalid {
        return Err(format!("{error}; the {} deliveries before it were processed", counts.deliveries).into());
    }

    println!("deliveries          {:>12}", counts.deliveries);
    println!("duplicates skipped  {:>12}", counts.duplicates);
    println!("new invoices        {:>12}", counts.invoices);
    Ok(())
}

/// Processes deliveries, one by one or as a batch, until none is in flight.
async fn handle<L: Ledger>(
    inbox: &Inbox<L::Inbox>,
    batch: &[Delivery],
    args: &Args,
    counts: &mut Counts,
) -> Result<()> {
    let crash_at = args.crash_at.map(NonZeroUsize::get);
    let effect = async |tx: &mut Tx<L>, delivery: &Delivery| {
        // Other subjects have no effect.
        if delivery.is_order() {
            L::invoice(tx, inbox.group().as_str(), delivery).await?;
        }
        args.simulate_slow_work().await;
        crash_if(crash_at == Some(delivery.number));
        Ok::<_, BoxError>(())
    };
    let mut waiting: Vec<&Delivery> = batch.iter().collect();
    let start = Instant::now();
    while !waiting.is_empty() {
        let outcomes = if args.batch.is_some() {
            inbox
                .process_batch(
                    &waiting,
                    |delivery| delivery.id,
                    async |tx, new| {
                        for delivery in new {
                            effect(tx, delivery).await?;
                        }
                        Ok::<_, BoxError>(())
                    },
                )
                .await
        } else {
            let delivery = waiting[0];
            vec![inbox.process(delivery.id, async |tx| effect(tx, delivery).await).await]
        };
        let mut again = Vec::new();
        for (delivery, outcome) in waiting.into_iter().zip(outcomes) {
            if outcome.as_ref().is_err_and(inbox::Error::is_retryable) && start.elapsed() < PATIENCE {
                again.push(delivery);
                continue;
            }
            match outcome.map_err(|error| format!("delivery {}: {error:#}", delivery.number))? {
                Outcome::Processed(()) => counts.invoices += usize::from(delivery.is_order()),
                Outcome::Duplicate(_) => {
                    crash_if(crash_at == Some(delivery.number));
                    counts.duplicates += 1;
                }
                // A consumer does not acknowledge this delivery, so a broker would redeliver it.
                Outcome::InFlight(_) => {
                    again.push(delivery);
                    continue;
                }
            }
            counts.deliveries += 1;
            if counts.deliveries % 10_000 == 0 {
                eprintln!("{} deliveries", counts.deliveries);
            }
        }
        waiting = again;
        if !waiting.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Kills this process, without running destructors.
fn crash_if(now: bool) {
    if now {
        eprintln!("billing: crashing");
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

#[derive(Default)]
struct Counts {
    deliveries: usize,
    duplicates: usize,
    invoices: usize,
}

/// One delivery of an order event.
struct Delivery {
    /// Its position in the input, from 1.
    number: usize,
    id: MessageId,
    subject: String,
    order: Payload,
}

impl Delivery {
    fn is_order(&self) -> bool {
        self.subject == "order.created"
    }

    fn parse(number: usize, line: &str) -> Result<Self> {
        let raw: RawDelivery = serde_json::from_str(line).map_err(|error| format!("not a delivery: {error}"))?;
        let mut ids = raw
            .headers
            .iter()
            .filter(|(name, _)| name.eq_ignore_ascii_case("Nats-Msg-Id"));
        let Some((_, id)) = ids.next() else {
            return Err("no Nats-Msg-Id header".into());
        };
        if ids.any(|(_, other)| other != id) {
            return Err("two different Nats-Msg-Id headers".into());
        }
        Ok(Self {
            number,
            id: MessageId::new(id)?,
            subject: raw.subject,
            order: raw.payload,
        })
    }
}

#[derive(Deserialize)]
struct RawDelivery {
    subject: String,
    headers: BTreeMap<String, String>,
    payload: Payload,
}

#[derive(Deserialize)]
struct Payload {
    order_id: String,
    customer_id: String,
    amount_cents: i64,
    currency: String,
}

/// Reads the deliveries. Each error contains the line number.
fn deliveries(input: Option<&Path>) -> Result<impl Iterator<Item = Result<Delivery>>> {
    let capture = Path::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/examples/data/order-deliveries.ndjson"
    ));
    let path = input.unwrap_or(capture);
    let reader: Box<dyn BufRead> = if path == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        let file = File::open(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Box::new(BufReader::new(file))
    };
    Ok(reader.lines().enumerate().map(|(index, line)| {
        let number = index + 1;
        line.map_err(BoxError::from)
            .and_then(|line| Delivery::parse(number, &line))
            .map_err(|error| format!("line {number}: {error}").into())
    }))
}

/// The invoices and records in the database.
struct Books {
    invoices: i64,
    /// The number of events that have an invoice.
    invoiced_events: i64,
    /// The number of invoices whose event has no record in the inbox.
    unrecorded: i64,
    /// The number of records in the inbox.
    recorded_events: i64,
    /// The sum in cents per currency.
    totals: BTreeMap<String, i64>,
}

impl Books {
    /// Checks that each invoice has its own event and that the event has a record.
    fn check(&self) -> Result<()> {
        let line = format!(
            "{} invoices for {} distinct events, of {} events recorded",
            self.invoices, self.invoiced_events, self.recorded_events
        );
        if self.invoices == self.invoiced_events && self.unrecorded == 0 {
            println!("check: {line}: exactly one each");
            return Ok(());
        }
        Err(format!("check FAILED: {line}, {} invoices without a record", self.unrecorded).into())
    }
}

struct Money(i64);

impl fmt::Display for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}.{:02}", self.0 / 100, self.0 % 100))
    }
}

/// An open transaction of a ledger's inbox.
type Tx<L> = <<L as Ledger>::Inbox as InboxStore>::Tx;

type ShardOf = Box<dyn Fn(&str) -> usize + Send + Sync>;

/// The invoices, in the same database as the inbox.
trait Ledger {
    type Inbox: Transactions + Upkeep + Pending;

    /// Returns the store for the inbox.
    fn inbox(&self) -> Self::Inbox;

    /// Returns the store of each shard. Only Redis can have several.
    fn shards(&self) -> Vec<Self::Inbox> {
        vec![self.inbox()]
    }

    /// Returns a function that finds the shard of a customer.
    fn shard_of(&self) -> ShardOf {
        Box::new(|_| 0)
    }

    /// Creates the table for invoices.
    async fn set_up(&self) -> Result<()>;

    /// Writes the invoice for an order in the open transaction.
    async fn invoice(tx: &mut Tx<Self>, group: &str, order: &Delivery) -> Result<()>;

    /// Reads the invoices and records of all groups.
    async fn books(&self) -> Result<Books>;
}
