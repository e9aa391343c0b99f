//! Runs a consumer at full speed on a large table, or beside a purge, and compares that with its rate on empty tables.
//!
//! ```sh
//! cargo bench --features mysql,postgres --bench retention                               # with a purge, on all SQL stores
//! cargo bench --features mysql,postgres --bench retention -- postgres --until 20000000  # without a purge
//! cargo bench --features mysql,postgres --bench retention -- --turns 20000000           # the same in turns, and by hand
//! cargo bench --features mysql,postgres --bench retention -- --only-purge 1000000       # without a consumer
//! cargo bench --features kafka,mysql,postgres --bench retention -- --kafka 10000000     # from Kafka, with an outbox
//! ```
//!
//! With ordered ids, the targets are 0.85 at 20 million records on PostgreSQL, and 0.75 at 4 million on MariaDB's defaults.

mod databases;
#[cfg(feature = "kafka")]
mod kafka;
mod load;
mod ticks;
mod turns;

use std::future::pending;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use inbox::{BoxError, Consumer, LiveCounts, Purge, Transactions, Upkeep};
use tokio::time::sleep;

use self::databases::{Database, MariaDb, Postgres, Sqlite, Table};
use self::load::{Endless, Ids};
use self::ticks::Ticks;

type Result<T = ()> = std::result::Result<T, BoxError>;

const BATCH: usize = 250;

const RETENTION: Duration = Duration::from_secs(20);

/// The library's background purge keeps records for a minute longer than the retention.
const KEPT_FOR: Duration = RETENTION.saturating_add(Duration::from_secs(60));

const PERIOD: Duration = Duration::from_secs(10);

/// The rate on an empty table is the median of this many short runs before the long ones, and as many after them.
const EMPTY_RUNS: usize = 3;
const EMPTY_RUN: Duration = Duration::from_secs(4);

/// The first records have come faster than later ones, so a purge has to catch up.
const SETTLING: Duration = Duration::from_secs(100);

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["sqlite", "postgres", "mysql"])]
    stores: Vec<Store>,
    /// The kinds of id.
    #[arg(long, default_values = ["ordered", "random"])]
    ids: Vec<Ids>,
    /// Who deletes the records.
    #[arg(long, default_values = ["library", "by-hand"])]
    purger: Vec<Purger>,
    /// How long each run with a purge takes.
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u64).range(110..))]
    seconds: u64,
    /// Purges nothing, and runs until the table has this many records.
    #[arg(long)]
    until: Option<u64>,
    /// Fills a table of PostgreSQL with this many records, and measures it in turns with empty ones.
    #[arg(long)]
    turns: Option<u32>,
    /// Runs no consumer, and purges this many records.
    #[arg(long)]
    only_purge: Option<u32>,
    /// Runs a consumer from Kafka and a relay, on PostgreSQL with this many records.
    #[cfg(feature = "kafka")]
    #[arg(long)]
    kafka: Option<u32>,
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

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Purger {
    Library,
    ByHand,
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::parse();
    #[cfg(feature = "kafka")]
    if let Some(records) = arguments.kafka {
        return kafka::compare(records).await;
    }
    if let Some(records) = arguments.turns {
        for &ids in &arguments.ids {
            turns::compare(ids, records).await?;
        }
        return Ok(());
    }
    for store in &arguments.stores {
        for &ids in &arguments.ids {
            println!("{store:?}, {ids:?}: batches of {BATCH}, without effects");
            match store {
                Store::Sqlite => compare(&Sqlite::start()?, ids, &arguments).await?,
                Store::Postgres => compare(&Postgres::start().await?, ids, &arguments).await?,
                Store::Mysql => compare(&MariaDb::start(&arguments.buffer_pool).await?, ids, &arguments).await?,
            }
        }
    }
    Ok(())
}

async fn compare(database: &impl Database, ids: Ids, arguments: &Arguments) -> Result {
    if let Some(records) = arguments.only_purge {
        return only_purge(database, ids, &arguments.purger, records).await;
    }
    let purgers = match arguments.until {
        Some(_) => vec![None],
        None => arguments.purger.iter().copied().map(Some).collect(),
    };
    let mut empty = on_empty_tables(database, ids).await?;
    let mut rates = Vec::new();
    for purger in purgers {
        let long = async |table: &Table<_>, counts: &LiveCounts| observe(table, counts, arguments).await;
        rates.push((purger, run(database, ids, purger, long).await?));
    }
    empty.extend(on_empty_tables(database, ids).await?);
    empty.sort_by(f64::total_cmp);
    let empty = f64::midpoint(empty[EMPTY_RUNS - 1], empty[EMPTY_RUNS]);
    for (purger, rate) in rates {
        println!(
            "purge {purger:?}: {rate:.0}/s against {empty:.0}/s: {:.2}",
            rate / empty
        );
    }
    Ok(())
}

async fn only_purge(database: &impl Database, ids: Ids, purgers: &[Purger], records: u32) -> Result {
    const AGE: Duration = Duration::from_secs(1);
    for purger in purgers {
        let table = database.create().await?;
        ids.fill(&table.inbox, records).await?;
        sleep(2 * AGE).await;
        let began = Instant::now();
        let deleted = match purger {
            Purger::Library => table.inbox.purge(AGE).await?,
            Purger::ByHand => database.delete_by_hand(&table, AGE).await?,
        };
        println!("{purger:?}: {deleted} records in {:.2?}", began.elapsed());
        database.remove(table).await?;
    }
    Ok(())
}

async fn on_empty_tables(database: &impl Database, ids: Ids) -> Result<Vec<f64>> {
    let began = Ticks::now();
    let mut rates = Vec::new();
    for _ in 0..EMPTY_RUNS {
        rates.push(run(database, ids, None, briefly).await?);
    }
    let stolen = Ticks::now().percent_stolen_since(began);
    println!("empty tables: {rates:.0?}/s   stolen: {stolen}%");
    Ok(rates)
}

async fn briefly<S>(_: &Table<S>, counts: &LiveCounts) -> Result<f64> {
    sleep(EMPTY_RUN / 10).await;
    let start = Reading::of(counts);
    sleep(EMPTY_RUN).await;
    Reading::of(counts).rate_since(start)
}

/// Like [`consume`], on a new table.
async fn run<D: Database>(
    database: &D,
    ids: Ids,
    purger: Option<Purger>,
    observe: impl AsyncFnOnce(&Table<D::Store>, &LiveCounts) -> Result<f64>,
) -> Result<f64> {
    let table = database.create().await?;
    let rate = tokio::select! {
        rate = consume(&table, ids, observe) => rate,
        ended = keep_purging(database, &table, purger) => Err(format!("the purge has ended: {ended:?}").into()),
    };
    database.remove(table).await?;
    rate
}

/// Runs a consumer until `observe` returns its rate.
async fn consume<S: Transactions>(
    table: &Table<S>,
    ids: Ids,
    observe: impl AsyncFnOnce(&Table<S>, &LiveCounts) -> Result<f64>,
) -> Result<f64> {
    let consumer = Consumer::new(Endless(ids), table.inbox.clone()).batch(BATCH);
    let counts = consumer.counts();
    tokio::select! {
        rate = observe(table, &counts) => rate,
        ended = consumer.run_batches(async |_, _| Ok::<_, BoxError>(())) => Err(format!("the consumer has ended: {ended:?}").into()),
    }
}

async fn keep_purging<D: Database>(database: &D, table: &Table<D::Store>, purger: Option<Purger>) -> Result {
    match purger {
        None => pending().await,
        // This is the purge of `Consumer::retention`, without its wait after a start.
        Some(Purger::Library) => {
            table
                .inbox
                .purge_every(RETENTION / 4, Purge::older_than(RETENTION))?
                .await;
        }
        Some(Purger::ByHand) => loop {
            let (deleted, ()) = tokio::join!(database.delete_by_hand(table, KEPT_FOR), sleep(RETENTION / 6));
            deleted?;
        },
    }
    Ok(())
}

/// Prints each period. Returns the rate after the [`SETTLING`], or without a purge, from nine tenths of the records on.
async fn observe<S: Upkeep>(table: &Table<S>, counts: &LiveCounts, arguments: &Arguments) -> Result<f64> {
    let began = Reading::of(counts);
    let is_settling = |reading: Reading| match arguments.until {
        Some(records) => reading.messages < records / 10 * 9,
        None => reading.at - began.at < SETTLING + PERIOD / 2,
    };
    let is_over = |reading: Reading| match arguments.until {
        Some(records) => reading.messages >= records,
        None => (reading.at - began.at).as_secs() >= arguments.seconds,
    };
    let mut from = began;
    let mut last = began;
    while !is_over(last) {
        if is_settling(last) {
            from = last;
        }
        sleep(PERIOD).await;
        let now = Reading::of(counts);
        println!(
            "{:>5} s {:>10} messages {:>8.0}/s   stolen: {:>2}%   oldest record: {} s",
            (now.at - began.at).as_secs(),
            now.messages,
            now.rate_since(last)?,
            now.ticks.percent_stolen_since(last.ticks),
            table
                .inbox
                .store()
                .record_ages(table.inbox.group())
                .await?
                .oldest
                .as_secs(),
        );
        last = now;
    }
    last.rate_since(from)
}

#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    messages: u64,
    ticks: Ticks,
}

impl Reading {
    fn of(counts: &LiveCounts) -> Self {
        Self {
            at: Instant::now(),
            messages: counts.get().processed,
            ticks: Ticks::now(),
        }
    }

    fn rate_since(self, earlier: Self) -> Result<f64> {
        Ok(f64::from(u32::try_from(self.messages - earlier.messages)?) / (self.at - earlier.at).as_secs_f64())
    }
}
