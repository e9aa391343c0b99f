//! Measures the outbox's relay from PostgreSQL to JetStream.
//!
//! ```text
//! cargo bench --features nats,postgres --bench outbox            # everything
//! cargo bench --features nats,postgres --bench outbox -- by-hand # or: nats-outbox, idle, backlog
//! ```
//!
//! The case `nats-outbox` needs Python 3.11 or later, and downloads that package. `backlog` needs Linux.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod by_hand;
mod idle;
mod peer;
mod setup;

use std::process::Command;
use std::time::{Duration, Instant};

use inbox::nats::JetStreamPublisher;
use inbox_test_servers::{Nats, Postgres};
use tokio::time::sleep;

use self::setup::{Setup, median};

/// The first argument of a process that only runs a relay.
const CHILD: &str = "backlog-child";

#[derive(Debug, Clone, Copy)]
enum Program {
    Relay,
    ByHandWithLeases,
    ByHandWithBareTable,
    /// This many relays in one process.
    NatsOutbox(u32),
}

#[tokio::main]
async fn main() {
    let names: Vec<String> = std::env::args().skip(1).filter(|name| name != "--bench").collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    if let [CHILD, nats, postgres, messages] = names[..] {
        let time = relay(&Setup::connect(nats, postgres).await, messages.parse().unwrap()).await;
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        return println!("{} {}", time.as_micros(), peak.trim_end_matches("kB"));
    }
    let is_wanted = |name| names.is_empty() || names.contains(&name);
    let (nats, postgres) = (Nats::start(), Postgres::start());
    let setup = Setup::connect(&nats.url(), &postgres.url()).await;
    if is_wanted("by-hand") {
        compare(
            &setup,
            5,
            50_000,
            &[Program::ByHandWithLeases, Program::Relay, Program::ByHandWithBareTable],
        )
        .await;
    }
    if is_wanted("nats-outbox") {
        let programs = [
            Program::NatsOutbox(1),
            Program::NatsOutbox(4),
            Program::NatsOutbox(12),
            Program::Relay,
        ];
        compare(&setup, 3, 12_000, &programs).await;
    }
    if is_wanted("idle") {
        idle::compare(&setup).await;
    }
    if is_wanted("backlog") {
        compare_backlogs(&setup).await;
    }
}

/// Runs the library's relay with its defaults, until it has settled all messages.
async fn relay(setup: &Setup, messages: u32) -> Duration {
    let start = Instant::now();
    let relay = setup.outbox.relay(JetStreamPublisher::new(setup.context.clone()));
    let counts = relay.counts();
    let done = async move {
        while counts.get().processed < messages.into() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    relay.until(done).run().await.unwrap();
    start.elapsed()
}

/// Prints the median rate of each program, and its median ratio to that of the first one.
async fn compare(setup: &Setup, rounds: usize, messages: u32, programs: &[Program]) {
    let mut rounds = vec![vec![0.0; programs.len()]; rounds];
    for (round, rates) in rounds.iter_mut().enumerate() {
        for which in (round..).take(programs.len()).map(|turn| turn % programs.len()) {
            setup.fill(messages).await;
            let time = match programs[which] {
                Program::Relay => relay(setup, messages).await,
                Program::ByHandWithLeases => by_hand::with_leases(setup).await,
                Program::ByHandWithBareTable => by_hand::with_bare_table(setup).await,
                Program::NatsOutbox(relays) => peer::run(setup, relays),
            };
            setup.check_and_clear(messages).await;
            rates[which] = f64::from(messages) / time.as_secs_f64();
        }
    }
    for (which, program) in programs.iter().enumerate() {
        let rate = median(rounds.iter().map(|rates| rates[which]));
        let ratio = median(rounds.iter().map(|rates| rates[which] / rates[0]));
        println!("{:<24} {rate:>8.0}/s {ratio:>6.2}", format!("{program:?}"));
    }
}

/// Publishes each whole backlog in a process of its own.
async fn compare_backlogs(setup: &Setup) {
    let mut first = None;
    for messages in [100_000, 1_000_000] {
        setup.fill(messages).await;
        let arguments = [CHILD, &setup.nats_url, &setup.postgres_url, &messages.to_string()];
        let figures = setup::figures(Command::new(std::env::current_exe().unwrap()).args(arguments));
        setup.check_and_clear(messages).await;
        let (time, memory) = (figures[0] / f64::from(messages), figures[1]);
        let first = *first.get_or_insert((time, memory));
        println!(
            "backlog of {messages:<8} {time:>5.1} µs per message {:>5.2}, peak memory {memory} KiB {:>5.2}",
            time / first.0,
            memory / first.1
        );
    }
}
