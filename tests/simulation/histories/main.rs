//! A deterministic simulation of consumers, relays, brokers and databases. `../README.md` explains it.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod evidence;
mod scripts;
mod timers;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox_simulation::excuses::Excuse;
use inbox_simulation::truth::{Tally, Verdict};
use inbox_simulation::world::World;
use parking_lot::Mutex;

/// So many seeds take less than a minute.
const SEEDS: u64 = 200;

/// Checkpoints may fail to help in one of this many seeds.
const SEEDS_PER_UNHELPED: u64 = 2_000;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn seeds() -> Range<u64> {
    let first = number("INBOX_TEST_SEED");
    let count = number("INBOX_TEST_SEEDS").unwrap_or(first.map_or(SEEDS, |_| 1));
    first.unwrap_or(0)..first.unwrap_or(0) + count
}

fn run(seed: u64) -> Verdict {
    simulate(seed, async { World::new(seed).await.run().await })
}

fn simulate<T>(seed: u64, history: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    fastrand::seed(seed);
    runtime.block_on(history)
}

#[test]
fn no_history_breaks_a_law() {
    let (seeds, most_failures) = (seeds(), number("INBOX_TEST_FAILURES").unwrap_or(1));
    let most_unhelped = number("INBOX_TEST_UNHELPED").unwrap_or((seeds.end - seeds.start) / SEEDS_PER_UNHELPED);
    let (next, tally) = (AtomicU64::new(seeds.start), Mutex::new(Tally::default()));
    let (failures, unhelped) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let count = |seeds: &Mutex<Vec<u64>>| seeds.lock().len() as u64;
    let work = || {
        while count(&failures) + count(&unhelped).saturating_sub(most_unhelped) < most_failures {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return;
            }
            let (class, failure) = match std::panic::catch_unwind(|| run(seed)) {
                Ok(verdict) if verdict.violation.is_some() => (&failures, verdict.to_string()),
                Ok(verdict) if verdict.no_help.is_some() => (&unhelped, verdict.to_string()),
                Ok(verdict) => {
                    tally.lock().add(&verdict.tally);
                    continue;
                }
                Err(_) => (&failures, "a panic".into()),
            };
            println!("INBOX_TEST_SEED={seed} fails: {failure}");
            class.lock().push(seed);
        }
    };
    let threads = number("INBOX_TEST_THREADS").unwrap_or(2);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));

    let (tally, failures, unhelped) = (tally.into_inner(), failures.into_inner(), unhelped.into_inner());
    let ran = next.into_inner().min(seeds.end) - seeds.start;
    println!("seeds {seeds:?}: {tally:#?}\n{}", tally.shares());
    println!(
        "checkpoints failed to help in {} of {ran} seeds: {unhelped:?}",
        unhelped.len()
    );
    assert!(failures.is_empty(), "these seeds fail: {failures:?}");
    assert!(
        unhelped.len() as u64 <= most_unhelped,
        "checkpoints fail to help too often"
    );
    if seeds.end - seeds.start >= SEEDS {
        // Excuses must not swallow the test. About half of all losses have one, and that varies with the seeds.
        let (repaired, skipped) = (
            2 * (tally.repaired + tally.retried) > tally.excused_losses() && tally.repaired > 0,
            tally.skipped > 2 * tally.excused_repeats,
        );
        assert!(repaired && skipped, "{tally:?}");
    }
}

/// A work queue, a clean stop, a long downtime, a purge, and network errors at startup.
#[test]
fn lost_deliveries_after_a_clean_stop_cause_no_dead_letter() {
    let verdict = run(136_002_882);
    assert!(verdict.violation.is_none() && verdict.no_help.is_none(), "{verdict}");
}

/// Two shards, a long downtime and a purge. One shard's checkpoint is still behind when a rebalance follows the start.
#[test]
fn rebalance_before_a_shard_has_caught_up_causes_no_dead_letter() {
    let verdict = run(137_012_273);
    assert!(verdict.violation.is_none() && verdict.no_help.is_none(), "{verdict}");
}

/// In each history, a process with other ids commits an offset, and a crash or failover erases its checkpoint.
#[test]
fn offset_committed_under_other_ids_causes_no_rerun() {
    for seed in [141_011_895, 142_000_290, 142_001_196] {
        let verdict = simulate(seed, async {
            let mut world = World::new(seed).await;
            world.changes_ids = true;
            world.run().await
        });
        assert!(verdict.violation.is_none() && verdict.no_help.is_none(), "{verdict}");
    }
}

#[test]
fn no_history_repeats_or_loses_a_timer_or_a_run() {
    for seed in seeds().take(number("INBOX_TEST_SEEDS").map_or(12, |_| usize::MAX)) {
        let checked = std::panic::catch_unwind(|| simulate(seed, timers::check(seed)));
        assert!(checked.is_ok(), "INBOX_TEST_SEED={seed} fails");
    }
}

#[test]
fn a_seed_repeats_its_run() {
    for seed in seeds().take(number("INBOX_TEST_SEEDS").map_or(20, |_| usize::MAX)) {
        let [first, second] = [run(seed), run(seed)].map(|verdict| verdict.trace);
        let difference = first.iter().zip(&second).find(|(a, b)| a != b);
        assert!(first.len() > 100 && first == second, "seed {seed}: {difference:?}");
    }
}

#[test]
fn the_excuses_are_the_limits_in_the_guide() {
    let guide = include_str!("../../../docs/src/checkpoints.md");
    let limits = guide
        .split("\n## ")
        .find(|section| section.starts_with("Limits\n"))
        .unwrap();
    let named = limits
        .lines()
        .filter_map(|line| line.strip_prefix("- **")?.split_once(".**"));
    let named: Vec<&str> = named.map(|(name, _)| name).collect();
    assert_eq!(named, Excuse::ALL.map(Excuse::in_the_guide));
    let words = limits.split_whitespace().count();
    assert!(words <= 400, "the limits have {words} words");
}
