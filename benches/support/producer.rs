//! [`Producer`]: keeps a consumer or a relay busy for some time.

use std::cell::Cell;
use std::time::{Duration, Instant};

use inbox::{LiveCounts, Message, NewMessage, Publisher, async_trait};
use tokio::time::sleep;

/// The producer adds this many messages whenever fewer than [`BACKLOG`] are left.
const BATCH: u32 = 1_000;
const BACKLOG: u32 = 5_000;

pub struct Producer {
    counts: LiveCounts,
    time: Duration,
    keys: u32,
    pub sent: Cell<u32>,
}

impl Producer {
    pub const fn new(counts: LiveCounts, time: Duration, keys: u32) -> Self {
        Self {
            counts,
            time,
            keys,
            sent: Cell::new(0),
        }
    }

    fn processed(&self) -> u32 {
        self.counts.get().processed.try_into().unwrap()
    }

    fn message(&self, n: u32) -> NewMessage {
        let message = NewMessage::new(format!("order-{n}"), format!(r#"{{"n":{n}}}"#));
        let mut message = message.unwrap().subject("orders");
        message.ordering_key = n.checked_rem(self.keys).map(|key| format!("customer-{key}"));
        message
    }

    /// Returns the rate in the last fifth of the time, once all messages are processed.
    pub async fn run(&self, write: impl AsyncFn(Vec<NewMessage>) -> inbox::Result<()>) -> inbox::Result<f64> {
        let mut rates = Vec::new();
        for _ in 0..5 {
            let (before, start) = (self.processed(), Instant::now());
            while start.elapsed() < self.time / 5 {
                let sent = self.sent.get();
                if sent - self.processed() < BACKLOG {
                    write((sent..sent + BATCH).map(|n| self.message(n)).collect()).await?;
                    self.sent.set(sent + BATCH);
                } else {
                    sleep(Duration::from_millis(20)).await;
                }
            }
            rates.push(f64::from(self.processed() - before) / start.elapsed().as_secs_f64());
        }
        while self.processed() < self.sent.get() {
            sleep(Duration::from_millis(20)).await;
        }
        eprintln!("  {} messages; the rates of each fifth: {rates:.0?}", self.sent.get());
        Ok(rates[4])
    }
}

/// A broker that confirms each message at once.
pub struct Confirming;

#[async_trait]
impl Publisher for Confirming {
    async fn publish(&self, messages: &[&Message]) -> Vec<inbox::Result<()>> {
        vec![Ok(()); messages.len()]
    }
}
