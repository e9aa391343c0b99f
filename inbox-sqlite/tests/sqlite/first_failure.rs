//! Runs the laws, and stops at the first failure. `scripts/mutants` builds and runs this hundreds of times.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[allow(dead_code, reason = "the fixture needs no inbox")]
mod database;
mod fixture;

use std::process::exit;
use std::time::Duration;

use database::Database;
use fixture::SqliteFixture;
use inbox_conformance::{Law, Options, Outcome, run_law};
use tokio::task::JoinSet;

/// These find most mutants in a moment.
const FIRST: [Law; 4] = [Law::First, Law::Take, Law::PendingBatches, Law::Retention];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    for law in FIRST {
        run(law, Duration::from_secs(10)).await;
    }
    // Most of their time is waiting.
    let others = Law::ALL.iter().filter(|law| !FIRST.contains(law));
    let others: JoinSet<()> = others.map(|&law| run(law, Duration::from_secs(40))).collect();
    others.join_all().await;
}

async fn run(law: Law, time_limit: Duration) {
    let options = Options::new().time_limit(time_limit);
    if let Outcome::Failed(failure) = run_law(law, &options, async || SqliteFixture::new()).await {
        println!("{failure}");
        exit(1);
    }
}
