//! Measures the `Consumer` from JetStream to a row per message in PostgreSQL.
//!
//! ```text
//! cargo bench --features nats,postgres --bench nats                  # everything
//! cargo bench --features nats,postgres --bench nats -- order retries # or: pipeline, loop, reset, latency, memory,
//!                                                                    # checkpoints, overhead
//! ```
//!
//! The programs of a comparison take turns on the same servers. Each figure is the median over all rounds. The variable
//! `ROUNDS` sets their number.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

mod by_hand;
mod consumers;
mod memory;
mod overhead;
mod setup;

use std::time::Duration;

use inbox::Checkpointing;
use inbox_benches::latency;
use inbox_test_servers::{Nats, Postgres};

use self::by_hand::Records;
use self::consumers::Slow;
use self::setup::{Setup, Work};

/// Single rounds differ by a tenth, and the programs by less.
const ROUNDS: usize = 45;

/// For programs that mostly wait, and therefore vary little.
const FEW_ROUNDS: usize = 9;

/// For programs that run for seconds. Four of them have each place twice.
const LONG_ROUNDS: usize = 8;

#[derive(Debug, Clone, Copy)]
enum Program {
    /// Handwritten and without an inbox, with batches of this size.
    Loop(usize),
    Pipeline(Records),
    Consumer {
        batch: usize,
        prefetch: Option<usize>,
    },
    /// Like `Consumer`, but resets the session between the handlers of a batch.
    ResettingConsumer {
        batch: usize,
    },
    BatchConsumer,
    SlowConsumer(Slow),
    WithoutCheckpoints(Calls),
    WithCheckpoints(Calls),
    /// Skips a stream that another durable consumer has processed.
    Replay(Calls),
    /// The same by hand, without looking at anything.
    OnlyAcks,
}

/// What one call of the handler gets.
#[derive(Debug, Clone, Copy)]
enum Calls {
    WholeBatches,
    SingleMessages,
}

impl Calls {
    async fn run(self, work: &Work) -> Duration {
        match self {
            Self::WholeBatches => consumers::whole_batches(work).await,
            Self::SingleMessages => consumers::one_by_one(work, 1, None).await,
        }
    }
}

#[tokio::main]
async fn main() {
    let names: Vec<String> = std::env::args().skip(1).filter(|name| name != "--bench").collect();
    if let [mode, nats, postgres, messages] = &names[..] {
        if mode == memory::CHILD {
            return memory::child(nats, postgres, messages.parse().unwrap()).await;
        }
    }
    let is_wanted = |name: &str| names.is_empty() || names.iter().any(|wanted| wanted == name);
    let (nats, postgres) = (Nats::start(), Postgres::start());
    let setup = Setup::connect(&nats.url(), &postgres.url()).await;
    let pipelines = [
        Program::Pipeline(Records::Written),
        Program::BatchConsumer,
        Program::Pipeline(Records::None),
    ];
    // The loop's client fetches 200 messages ahead. The consumer's default is one batch.
    let loops = |batch| {
        [
            Program::Loop(batch),
            Program::Consumer { batch, prefetch: None },
            Program::Consumer {
                batch,
                prefetch: Some(200),
            },
        ]
    };

    if is_wanted("pipeline") {
        compare(&setup, ROUNDS, 60_000, &pipelines).await;
    }
    if is_wanted("loop") {
        compare(&setup, ROUNDS, 10_000, &loops(100)).await;
        compare(&setup, ROUNDS, 2_000, &loops(1)).await;
    }
    if is_wanted("reset") {
        let batch = 100;
        let programs = [
            Program::Consumer { batch, prefetch: None },
            Program::ResettingConsumer { batch },
        ];
        compare(&setup, FEW_ROUNDS, 10_000, &programs).await;
    }
    if is_wanted("checkpoints") {
        // Each run lasts for several checkpoints.
        let programs = |calls| {
            [Program::WithoutCheckpoints, Program::WithCheckpoints, Program::Replay].map(|program| program(calls))
        };
        let whole_batches = [&programs(Calls::WholeBatches)[..], &[Program::OnlyAcks]].concat();
        compare(&setup, LONG_ROUNDS, 150_000, &whole_batches).await;
        compare(&setup, LONG_ROUNDS, 4_000, &programs(Calls::SingleMessages)).await;
    }
    if is_wanted("overhead") {
        overhead::compare(&nats.url(), &postgres.url()).await;
    }
    if is_wanted("order") {
        compare(
            &setup,
            FEW_ROUNDS,
            2_000,
            &[Slow::Unordered, Slow::Ordered].map(Program::SlowConsumer),
        )
        .await;
    }
    if is_wanted("retries") {
        compare(
            &setup,
            FEW_ROUNDS,
            320,
            &[Slow::New, Slow::Retries].map(Program::SlowConsumer),
        )
        .await;
    }
    if is_wanted("latency") {
        println!("with 1 ms of latency to the database\n");
        let proxy = ([127, 0, 0, 1], latency::before(postgres.port())).into();
        let remote = Setup::connect(&nats.url(), &inbox_test_servers::with_address(&postgres.url(), proxy)).await;
        compare(&remote, ROUNDS, 60_000, &pipelines).await;
        // A consumer's start takes many round trips, so the short rounds show what that costs.
        for (batch, messages) in [(100, 5_000), (1, 1_000), (100, 500), (1, 100)] {
            println!("{messages} messages");
            compare(&remote, FEW_ROUNDS, messages, &loops(batch)).await;
        }
    }
    if is_wanted("memory") {
        memory::compare(&setup, &nats.url(), &postgres.url()).await;
    }
}

/// Prints the rate of each program, and its ratio to that of the first one.
async fn compare(setup: &Setup, rounds: usize, messages: u32, programs: &[Program]) {
    let rounds = std::env::var("ROUNDS").map_or(rounds, |rounds| rounds.parse().unwrap());
    setup.publish(messages).await;
    let mut rounds = vec![vec![0.0; programs.len()]; rounds];
    for (round, rates) in rounds.iter_mut().enumerate() {
        for turn in 0..programs.len() {
            // Every other round goes backwards, so that no program always follows the same one.
            let turn = if round % 2 == 0 {
                turn
            } else {
                programs.len() - 1 - turn
            };
            let which = (round / 2 + turn) % programs.len();
            let mut work = setup.work(messages).await;
            let time = match programs[which] {
                Program::Loop(batch) => by_hand::simple_loop(&work, batch).await,
                Program::Pipeline(records) => by_hand::pipeline(&work, records).await,
                Program::Consumer { batch, prefetch } => consumers::one_by_one(&work, batch, prefetch).await,
                Program::ResettingConsumer { batch } => {
                    work.reset_between_handlers();
                    consumers::one_by_one(&work, batch, None).await
                }
                Program::BatchConsumer => consumers::whole_batches(&work).await,
                Program::SlowConsumer(slow) => consumers::slow(&work, slow).await,
                Program::WithoutCheckpoints(calls) => {
                    work.checkpointing = Checkpointing::Off;
                    calls.run(&work).await
                }
                Program::WithCheckpoints(calls) => calls.run(&work).await,
                Program::Replay(calls) => {
                    consumers::whole_batches(&setup.work(messages).await).await;
                    calls.run(&work).await
                }
                Program::OnlyAcks => {
                    consumers::whole_batches(&setup.work(messages).await).await;
                    by_hand::only_acks(&work).await
                }
            };
            work.check_and_clear().await;
            rates[which] = f64::from(messages) / time.as_secs_f64();
        }
    }
    for (which, program) in programs.iter().enumerate() {
        let rate = median(rounds.iter().map(|rates| rates[which]));
        let ratio = median(rounds.iter().map(|rates| rates[which] / rates[0]));
        println!("{:<46} {rate:>8.0}/s {ratio:>6.2}", format!("{program:?}"));
    }
    println!();
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
