//! Compares the time to set and to cancel a timer among 1,000,000 timers and among 1,000. The target is a ratio of at most 1.5.
//! With `--rate-limit`, counts the calls of three consumers with a limit of 100 per second instead. `--backlog` and
//! `--burst` measure three consumers under load.
//!
//! ```sh
//! cargo bench --all-features --bench timers                       # all stores
//! cargo bench --all-features --bench timers -- redis --large 20000
//! cargo bench --all-features --bench timers -- --rate-limit
//! cargo bench --all-features --bench timers -- postgres --backlog 100000
//! cargo bench --all-features --bench timers -- postgres --burst 50000
//! ```

mod limited_backlog;
mod timer_burst;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use futures_util::future::try_join_all;
use inbox::for_consumers::timers::TimerChange;
use inbox::{BoxError, Cancellation, Consumer, Inbox, MemoryBroker, Pending, Timer, Transactions};
use inbox_benches::ledgers::{Ledger, MySql, Postgres, Redis, Result, Sqlite};
use inbox_test_servers::{MongoDb, mysql_url, postgres_url, redis_url};

const SMALL: u32 = 1_000;
const PER_TRANSACTION: u32 = 1_000;
const DELAY: Duration = Duration::from_secs(100_000);
const SAMPLES: u32 = 1_000;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["sqlite", "postgres", "mysql", "redis", "mongodb"])]
    stores: Vec<Store>,
    /// The large number of timers.
    #[arg(long, default_value_t = 1_000_000)]
    large: u32,
    #[arg(long)]
    rate_limit: bool,
    /// Lets this many messages wait for a limit of ten per second, and compares that with 1,000.
    #[arg(long)]
    backlog: Option<u32>,
    /// Lets this many timers be due at once, beside a schedule.
    #[arg(long)]
    burst: Option<u32>,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Sqlite,
    Postgres,
    Mysql,
    Redis,
    Mongodb,
}

#[tokio::main]
async fn main() -> Result {
    let (arguments, folder) = (Arguments::parse(), tempfile::tempdir()?);
    for store in &arguments.stores {
        println!("{store:?}");
        match store {
            Store::Sqlite => measure(&Sqlite(folder.path().into()), &arguments).await?,
            Store::Postgres => measure(&Postgres(postgres_url()), &arguments).await?,
            Store::Mysql => measure(&MySql(mysql_url()), &arguments).await?,
            Store::Redis => measure(&Redis(redis_url()), &arguments).await?,
            Store::Mongodb => measure(&MongoDb::start(), &arguments).await?,
        }
    }
    Ok(())
}

async fn measure(ledger: &impl Ledger, arguments: &Arguments) -> Result {
    if arguments.rate_limit {
        return count_calls(ledger).await;
    }
    if let Some(size) = arguments.backlog {
        return limited_backlog::measure(async |name| ledger.open(name).await, size).await;
    }
    if let Some(size) = arguments.burst {
        return timer_burst::measure(async |name| ledger.open(name).await, size).await;
    }
    let inboxes = [filled(ledger, SMALL).await?, filled(ledger, arguments.large).await?];
    // By turns, so that both meet the same machine.
    let mut times = [[Vec::new(), Vec::new()], [Vec::new(), Vec::new()]];
    for sample in 0..SAMPLES {
        for (place, (inbox, size)) in inboxes.iter().zip([SMALL, arguments.large]).enumerate() {
            let (number, start) = (sample * (size / SAMPLES), Instant::now());
            let mut tx = inbox.store().begin().await?;
            let answer = inbox.cancel_timer(&mut tx, &format!("remind-{number}")).await?;
            inbox.store().commit(tx).await?;
            times[1][place].push(start.elapsed());
            assert_eq!(answer, Cancellation::Cancelled);
            let start = Instant::now();
            let mut tx = inbox.store().begin().await?;
            inbox.set_timer(&mut tx, timer(number)?).await?;
            inbox.store().commit(tx).await?;
            times[0][place].push(start.elapsed());
        }
    }
    for (call, times) in ["set", "cancel"].into_iter().zip(times) {
        let [small, large] = times.map(|mut times| *times.select_nth_unstable(SAMPLES as usize / 2).1);
        let ratio = large.div_duration_f64(small);
        println!(
            "  {call:<6} {small:>9.2?} among {SMALL}, {large:>9.2?} among {}: ratio {ratio:.2}",
            arguments.large
        );
    }
    Ok(())
}

async fn open<L: Ledger>(ledger: &L, name: &str) -> Result<Inbox<L::Store>> {
    let inbox = Inbox::new(ledger.open(name).await?, "billing")?;
    inbox.setup().await?;
    Ok(inbox)
}

async fn filled<L: Ledger>(ledger: &L, size: u32) -> Result<Inbox<L::Store>> {
    let inbox = open(ledger, &format!("timers_{size}")).await?;
    // A million calls of `set_timer` would take an hour on some stores, so this parks the same rows in batches.
    for first in (0..size).step_by(PER_TRANSACTION as usize) {
        let change = |number| TimerChange::set(inbox.group(), timer(number)?);
        let changes: Vec<_> = (first..size.min(first + PER_TRANSACTION))
            .map(change)
            .collect::<inbox::Result<_>>()?;
        let rows = changes.iter().filter_map(TimerChange::replacement);
        let mut tx = inbox.store().begin().await?;
        inbox
            .store()
            .park_batch(&mut tx, &rows.map(|(row, _)| (row, DELAY)).collect::<Vec<_>>())
            .await?;
        inbox.store().commit(tx).await?;
    }
    Ok(inbox)
}

fn timer(number: u32) -> inbox::Result<Timer> {
    let timer = Timer::json(format!("remind-{number}"), &number)?.id(number.to_string());
    Ok(timer.subject("remind").after(DELAY))
}

/// Each consumer has a store of its own, as a process would.
async fn count_calls(ledger: &impl Ledger) -> Result {
    let (broker, calls) = (MemoryBroker::new(), Arc::new(Mutex::new(Vec::new())));
    for number in 0..1_500 {
        broker.publish("labels", &number.to_string(), "");
    }
    let mut consumers = Vec::new();
    for _ in 0..3 {
        consumers.push(Consumer::new(broker.clone(), open(ledger, "limited").await?));
    }
    let runs = consumers.into_iter().map(|consumer| {
        let consumer = consumer.rate_limit(100, SECOND).until(tokio::time::sleep(10 * SECOND));
        consumer.run(async |_, _| {
            calls.lock().map_err(|_| "a panic")?.push(Instant::now());
            Ok::<_, BoxError>(())
        })
    });
    try_join_all(runs).await?;
    let calls = calls.lock().map_err(|_| "a panic")?;
    let surplus = |(first, start): (usize, &Instant)| {
        let spans = (1_u32..).zip(&calls[first..]);
        spans
            .map(|(count, end)| f64::from(count) - 100.0 * (*end - *start).as_secs_f64())
            .fold(0.0, f64::max)
    };
    let burst = calls.iter().enumerate().map(surplus).fold(0.0, f64::max);
    println!(
        "  {} calls in ten seconds; the largest burst is {burst:.0}, and 31 are allowed",
        calls.len()
    );
    Ok(())
}
