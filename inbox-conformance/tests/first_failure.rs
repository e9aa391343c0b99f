//! Runs the laws on the engine for the small trait, and stops at the first failure. `scripts/mutants` builds and runs this
//! hundreds of times, so the slow laws come last.

#[allow(dead_code, reason = "only the correct databases are used")]
#[path = "suite/database.rs"]
mod database;

use std::process::exit;
use std::time::{Duration, Instant};

use database::{Kind, fixture};
use inbox_conformance::{Law, Options, Outcome, run_law};

const SLOW: [Law; 6] = [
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
        let run = async |kind| {
            if let Outcome::Failed(failure) = run_law(law, &options, async || fixture(kind)).await {
                println!("{kind:?}: {failure}");
                exit(1);
            }
        };
        tokio::join!(run(Kind::Embedded), run(Kind::Server), run(Kind::OneWriter));
        println!("{law} passed in {:?}", start.elapsed());
    }
}
