//! [`Lateness`]: the value of the metric for late timers.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::firing::{MAX_RECHECK_DELAY, MIN_RECHECK_DELAY};

/// A look at a slot can be this much later than it was planned.
const MARGIN: Duration = Duration::from_secs(10);

/// The greatest lateness that a consumer has seen, for as long as no later look at its slot would have renewed it.
#[derive(Default)]
pub(super) struct Lateness(Mutex<Option<(Duration, Instant)>>);

impl Lateness {
    pub(super) fn record(&self, lateness: Duration) {
        if lateness > self.current() {
            let ttl = (lateness / 2).clamp(MIN_RECHECK_DELAY, MAX_RECHECK_DELAY) + MARGIN;
            *self.0.lock() = Some((lateness, Instant::now() + ttl));
        }
    }

    pub(super) fn current(&self) -> Duration {
        let current = self.0.lock().filter(|(_, until)| Instant::now() < *until);
        current.map_or(Duration::ZERO, |(lateness, _)| lateness)
    }
}
