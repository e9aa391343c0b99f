//! Runs the laws on the engine for the small trait, and stops at the first failure. `scripts/mutants` builds and runs this
//! hundreds of times, so the slow laws come last.

#[allow(dead_code, reason = "only the correct databases are used")]
mod database;
mod locks;

use std::process::exit;
use std::time::{Duration, Instant};

use database::{Kind, fixture};
use inbox_conformance::{Law, Options, Outcome, run_law};

const SLOW: [Law; 8] = [
    Law::Time,
    Law::Backlogs,
    Law::Model,
    Law::Limits,
    Law::LongPurge,
    Law::RandomTakes,
    Law::Timers,
    Law::Races,
];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let options = Options::new().time_limit(Duration::from_secs(10));
    let quick = Law::ALL.iter().filter(|law| !SLOW.contains(law));
    for &law in quick.chain(&SLOW) {
        let start = Instant::now();
        tokio::join!(
            run(law, &options, Kind::Embedded),
            run(law, &options, Kind::EmbeddedOneWriter),
            run(law, &options, Kind::Server),
            run(law, &options, Kind::OneWriter),
            run(law, &options, Kind::Locking),
            run(law, &options, Kind::Limited),
        );
        println!("{law} passed in {:?}", start.elapsed());
    }
    // Only the heavy suite has so many records that the engine estimates their number.
    run(Law::KeyValue, &Options::new().heavy(), Kind::Embedded).await;
}

async fn run(law: Law, options: &Options, kind: Kind) {
    if let Outcome::Failed(failure) = run_law(law, options, async || fixture(kind)).await {
        println!("{kind:?}: {failure}");
        exit(1);
    }
}
