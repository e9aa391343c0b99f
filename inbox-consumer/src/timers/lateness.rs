//! [`Lateness`]: computes the timer lateness metric.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::firing::{MAX_RECHECK_DELAY, MIN_RECHECK_DELAY};

/// Extra time before a lateness value expires, because the recheck that renews it can run late.
const MARGIN: Duration = Duration::from_secs(10);

/// The highest timer lateness that this consumer has recently seen. The value expires if the next recheck of that timer
/// does not renew it.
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
