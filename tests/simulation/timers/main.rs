//! A deterministic simulation of timers, schedules, rate limits and requested runs. `README.md` explains it.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod database;
mod history;
mod laws;
mod process;
mod progress;
mod requests;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use self::history::Verdict;
use self::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// So many seeds run in CI.
const SEEDS: u64 = 16;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn seeds() -> Range<u64> {
    let first = number("INBOX_TEST_SEED");
    let count = number("INBOX_TEST_SEEDS").unwrap_or(first.map_or(SEEDS, |_| 1));
    first.unwrap_or(0)..first.unwrap_or(0) + count
}

fn run(seed: u64, history: impl AsyncFn() -> Verdict) -> Verdict {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    fastrand::seed(seed);
    runtime.block_on(history())
}

#[test]
fn no_history_breaks_a_law_of_time() {
    let demands = ["a firing", "an order", "a run", "a run after an outage", "the rate"];
    search(|seed| run(seed, async || World::new().run().await), &demands);
}

#[test]
fn no_history_breaks_a_law_of_requests() {
    let demands = [
        "one run at a time",
        "a run after the last request",
        "a trace of each request",
    ];
    search(|seed| run(seed, requests::run), &demands);
}

#[test]
fn no_history_breaks_a_law_of_progress() {
    let demands = [
        "a pass",
        "a pass after a kill",
        "an end",
        "a single begin",
        "a short wait after crashes",
        "a dead killer",
        "an end of reports",
    ];
    search(|seed| run(seed, progress::run), &demands);
}

/// Runs the seeds. Fails if one breaks a law, or if none has demanded one of the `kinds`.
fn search(run: fn(u64) -> Verdict, kinds: &[&str]) {
    let (seeds, most_failures) = (seeds(), number("INBOX_TEST_FAILURES").unwrap_or(1));
    let next = AtomicU64::new(seeds.start);
    let (demands, failures) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let work = || {
        while (failures.lock().len() as u64) < most_failures {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return;
            }
            let failure = match std::panic::catch_unwind(|| run(seed)) {
                Ok(verdict) if verdict.violations.is_empty() => {
                    for (kind, count) in verdict.demands {
                        *demands.lock().entry(kind).or_insert(0) += count;
                    }
                    continue;
                }
                Ok(verdict) => verdict.to_string(),
                Err(_) => "a panic".into(),
            };
            println!("INBOX_TEST_SEED={seed} fails: {failure}");
            failures.lock().push(seed);
        }
    };
    let threads = number("INBOX_TEST_THREADS").unwrap_or(2);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));

    let (demands, failures) = (demands.into_inner(), failures.into_inner());
    println!("seeds {seeds:?} have demanded {demands:#?}");
    assert!(failures.is_empty(), "these seeds fail: {failures:?}");
    if seeds.end - seeds.start >= SEEDS {
        for kind in kinds {
            assert!(demands.contains_key(kind), "no history has demanded {kind}");
        }
    }
}
