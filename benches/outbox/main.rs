//! Measures the outbox's relay from PostgreSQL to JetStream.
//!
//! ```text
//! cargo bench --features nats,postgres --bench outbox            # everything
//! cargo bench --features nats,postgres --bench outbox -- by-hand # or another case
//! ```
//!
//! | case | compares |
//! | --- | --- |
//! | `by-hand`, `bare-table` | the relay with handwritten ones, on the same table and on a bare one |
//! | `nats-outbox` | the relay with that package. Needs Python 3.11 or later, and downloads it |
//! | `idle` | the time until a message is published, with that of a direct publish |
//! | `full-stream` | that time beside 10,000 messages for a full stream, and without them |
//! | `interrupted` | the rate for messages that a dead relay had leased, and for new ones |
//! | `snapshot` | the time of `send` for one busy key while a report holds a snapshot, and without one |
//! | `tenants` | the processor time of 100 idle relays, and of handwritten polls. Needs Linux |
//! | `backlog` | the time and memory for a large backlog, and for a small one. Needs Linux |
//!
//! The variable `ROUNDS` sets the number of rounds in the comparisons of rates.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod by_hand;
mod full_stream;
mod idle;
mod peer;
mod setup;
mod snapshot;
mod tenants;

use std::process::Command;
use std::time::{Duration, Instant};

use inbox::nats::JetStreamPublisher;
use inbox::{Pending, Take};
use inbox_test_servers::{Nats, Postgres};
use tokio::time::sleep;

use self::setup::{Setup, median};

/// The first argument of a process that only runs a relay.
const CHILD: &str = "backlog-child";

#[derive(Debug, Clone, Copy)]
enum Program {
    Relay,
    /// All messages were leased by a relay that has died.
    RelayAfterCrash,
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
        compare(&setup, 5, 50_000, &[Program::ByHandWithLeases, Program::Relay]).await;
    }
    if is_wanted("bare-table") {
        compare(&setup, 5, 50_000, &[Program::ByHandWithBareTable, Program::Relay]).await;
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
    if is_wanted("full-stream") {
        full_stream::compare(&setup).await;
    }
    if is_wanted("interrupted") {
        compare(&setup, 15, 1_000, &[Program::Relay, Program::RelayAfterCrash]).await;
    }
    if is_wanted("snapshot") {
        snapshot::compare(&setup).await;
    }
    if is_wanted("tenants") {
        tenants::compare(&setup).await;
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

/// Leases all messages, and waits until the leases have ended.
async fn abandon(setup: &Setup, messages: u32) {
    const LEASE: Duration = Duration::from_millis(50);
    let inbox = setup.outbox.inbox();
    let taken = inbox
        .store()
        .take_batch(inbox.group(), &Take::new(messages, LEASE))
        .await;
    assert_eq!(taken.unwrap().messages.len(), messages as usize);
    sleep(2 * LEASE).await;
}

/// Prints the median rate of each program, and its median ratio to that of the first one.
async fn compare(setup: &Setup, rounds: usize, messages: u32, programs: &[Program]) {
    let rounds = std::env::var("ROUNDS").map_or(rounds, |rounds| rounds.parse().unwrap());
    let mut rounds = vec![vec![0.0; programs.len()]; rounds];
    for (round, rates) in rounds.iter_mut().enumerate() {
        for which in (round..).take(programs.len()).map(|turn| turn % programs.len()) {
            setup.fill(messages).await;
            let time = match programs[which] {
                Program::Relay => relay(setup, messages).await,
                Program::RelayAfterCrash => {
                    abandon(setup, messages).await;
                    relay(setup, messages).await
                }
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
