//! [`Network`]: delays requests, and loses some of them in a storm.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::setting::Random;

pub const FAST: u64 = 2;

#[derive(Clone)]
pub struct Network {
    random: Random,
    storm_ends: Arc<Mutex<Instant>>,
    /// The longest usual delay of a request or its answer, in milliseconds.
    latency: Arc<Mutex<u64>>,
}

impl Network {
    pub fn new(random: Random) -> Self {
        Self {
            random,
            storm_ends: Arc::new(Mutex::new(Instant::now())),
            latency: Arc::new(Mutex::new(FAST)),
        }
    }

    pub fn storm_for(&self, time: Duration) {
        *self.storm_ends.lock() = Instant::now() + time;
    }

    pub fn set_latency(&self, millis: u64) {
        *self.latency.lock() = millis;
    }

    pub fn is_calm(&self) -> bool {
        Instant::now() >= *self.storm_ends.lock()
    }

    /// Carries a request or its answer.
    pub async fn carry(&self) -> Result<()> {
        let fate = if self.is_calm() {
            None
        } else {
            Some(self.random.below(12))
        };
        let delay = if fate == Some(0) { 2_000 } else { *self.latency.lock() };
        sleep(Duration::from_millis(1) + self.random.millis(delay)).await;
        match fate {
            Some(1) => Err(unavailable()),
            _ => Ok(()),
        }
    }
}

pub fn unavailable() -> Error {
    Error::new(ErrorKind::Unavailable, "simulation: no answer")
}
