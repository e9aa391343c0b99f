//! Measures handlers with the store and the broker in memory.
//!
//! ```text
//! cargo bench --features json --bench cores           # everything
//! cargo bench --features json --bench cores -- routes # or: cores
//! ```
//!
//! `cores` compares a handler that computes for 1 ms on two cores and on one. `routes` compares routes with a handwritten
//! `match`, and needs the feature `json`.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

#[cfg(feature = "json")]
mod routes;

use std::hint::black_box;
use std::time::{Duration, Instant};

use inbox::{BoxError, Consumer, Handler, Inbox, MemoryBroker, MemoryInbox, MemoryTx, Message};
use inbox_benches::measure;

const MESSAGES: u32 = 1_000;
const ROUNDS: usize = 5;

/// Computes a fixed number of steps, so that waiting for a core does not count as work.
#[derive(Clone, Copy)]
struct Compute(u64);

impl Compute {
    fn for_a_millisecond() -> Self {
        const STEPS: u64 = 100_000_000;
        let start = Instant::now();
        Self(STEPS).run();
        Self(STEPS * 1_000 / u64::try_from(start.elapsed().as_micros()).unwrap())
    }

    fn run(self) {
        black_box((0..black_box(self.0)).fold(1_u64, |x, step| {
            (x ^ step ^ (x >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }));
    }
}

impl Handler<MemoryTx> for Compute {
    type Error = BoxError;

    async fn handle(&self, _: &mut MemoryTx, _: &Message) -> Result<(), BoxError> {
        self.run();
        Ok(())
    }
}

fn main() {
    if measure::is_wanted("cores") {
        compare_cores();
    }
    if measure::is_wanted("routes") {
        #[cfg(feature = "json")]
        routes::compare();
        #[cfg(not(feature = "json"))]
        println!("To measure routes, add `--features json`.");
    }
}

fn compare_cores() {
    let handler = Compute::for_a_millisecond();
    let mut rounds: Vec<[f64; 2]> = (0..ROUNDS)
        .map(|_| [1, 2].map(|cores| f64::from(MESSAGES) / time(cores, handler).as_secs_f64()))
        .collect();
    rounds.sort_by(|a, b| (a[1] / a[0]).total_cmp(&(b[1] / b[0])));
    let [one, two] = rounds[ROUNDS / 2];
    println!("one core {one:.0}/s, two cores {two:.0}/s, ratio {:.2}", two / one);
}

fn time(cores: usize, handler: Compute) -> Duration {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cores)
        .enable_all()
        .build()
        .unwrap();
    let broker = MemoryBroker::new();
    for n in 0..MESSAGES {
        broker.publish("orders", &n.to_string(), "");
    }
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let consumer = Consumer::new(broker.clone(), inbox).concurrency(8).prefetch(16);
    let consumer = consumer.until(async move { broker.drained().await });
    let start = Instant::now();
    let counts = runtime
        .block_on(runtime.spawn(consumer.run_parallel(handler)))
        .unwrap()
        .unwrap();
    assert_eq!(counts.processed, u64::from(MESSAGES));
    start.elapsed()
}
