//! Slows each store's server to a tenth of its speed, while four consumers and four relays use it. The benchmark fails if a
//! consumer, a checkpoint or the relays stall, or if an effect is missing, repeated or out of order. It needs Linux.
//!
//! The consumers read orders with 200 keys from Kafka. For each, they write an invoice and send a follow-up. The relays begin
//! with a backlog. Each consumer and relay has its own thread and connections, as if it were a process.
//!
//! ```sh
//! export PATH=$PATH:$(scripts/program kafka):$(scripts/program mongodb)
//! cargo bench --all-features --bench slow_server
//! cargo bench --all-features --bench slow_server -- --store mongodb --share 0.02 --time 2m
//! ```

mod brake;
mod progress;
mod run;
mod traffic;

use std::time::Duration;

use clap::{Parser, ValueEnum};
use inbox_benches::ledgers::{Ledger, MySql, Postgres, Redis, Result, Sqlite};
use inbox_test_servers as servers;

use crate::brake::{Brake, Target};
use crate::run::Run;

/// The takes of a relay need a few seconds to grow.
const TIME_AT_FULL_SPEED: Duration = Duration::from_secs(20);

#[derive(Parser)]
struct Arguments {
    /// The stores to measure.
    #[arg(long, value_delimiter = ',', default_value = "postgres,mysql,sqlite,redis,mongodb")]
    store: Vec<Store>,
    /// The share of the time in which the slow server runs.
    #[arg(long, default_value_t = 0.1, value_parser = parse_share)]
    share: f64,
    /// How long the server is slow. A third of that without progress is a stall.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Makes this process a brake.
    #[arg(long, hide = true, value_parser = |text: &str| serde_json::from_str::<Target>(text))]
    brake: Option<Target>,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Postgres,
    Mysql,
    /// It has no server, so the consumers and relays are slowed with it. They share one store, because SQLite does not
    /// give its write lock to processes in turn.
    Sqlite,
    Redis,
    Mongodb,
}

fn parse_share(text: &str) -> Result<f64> {
    let share = text.parse().ok().filter(|share| (0.001..=1.0).contains(share));
    Ok(share.ok_or("it must be a number from 0.001 to 1")?)
}

fn main() -> Result {
    let arguments = Arguments::parse();
    if let Some(target) = arguments.brake {
        brake::work(target, arguments.share);
        return Ok(());
    }
    println!("                 messages per second       longest time without progress");
    println!("                 full    slow   ratio      full    slow");
    let mut failed = Vec::new();
    for &store in &arguments.store {
        println!("{store:?}");
        if let Err(error) = start_and_compare(store, &arguments) {
            println!("  FAILED: {error}");
            failed.push(store);
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("these stores have failed: {failed:?}").into())
    }
}

fn start_and_compare(store: Store, arguments: &Arguments) -> Result {
    match store {
        Store::Postgres => {
            let server = servers::Postgres::start();
            compare(&Postgres(server.url()), Target::Below(server.parent_id()), arguments)
        }
        Store::Mysql => {
            let server = servers::MySql::start();
            compare(&MySql(server.url()), Target::Below(server.parent_id()), arguments)
        }
        Store::Sqlite => {
            let folder = tempfile::tempdir()?;
            compare(
                &Sqlite(folder.path().into()),
                Target::Only(std::process::id()),
                arguments,
            )
        }
        Store::Redis => {
            let server = servers::Redis::start(&servers::Redis::DURABLE);
            compare(&Redis(server.url()), Target::Below(server.parent_id()), arguments)
        }
        Store::Mongodb => {
            let server = servers::MongoDb::start();
            compare(&server, Target::Below(server.parent_id()), arguments)
        }
    }
}

fn compare(ledger: &impl Ledger, target: Target, arguments: &Arguments) -> Result {
    let run = || match target {
        Target::Below(_) => Ok(Run::new(ledger)),
        Target::Only(_) => Run::new(ledger).with_one_store(),
    };
    let full = run()?.measure(TIME_AT_FULL_SPEED, || Ok(None))?;
    let slow = run()?.measure(arguments.time, || Brake::apply(target, arguments.share).map(Some))?;
    let mut stalled = Vec::new();
    for (full, slow) in full.iter().zip(&slow) {
        println!(
            "  {:<12}{:>7.0} {:>7.1} {:>7.3} {:>7.1} s {:>5.1} s",
            slow.name,
            full.rate,
            slow.rate,
            slow.rate / full.rate,
            full.longest_gap.as_secs_f64(),
            slow.longest_gap.as_secs_f64(),
        );
        if slow.longest_gap > arguments.time / 3 {
            stalled.push(slow.name);
        }
    }
    if stalled.is_empty() {
        Ok(())
    } else {
        Err(format!("{} have stalled", stalled.join(" and ")).into())
    }
}
