//! [`Lateness`]: computes the timer lateness metric.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::firing::{MAX_RECHECK_DELAY, MIN_RECHECK_DELAY};

/// A timer's lateness is measured periodically, and each measurement expires when the next one is expected. This margin
/// extends the expiry, because the next measurement can be delayed.
const MARGIN: Duration = Duration::from_secs(10);

/// The longest that a timer's message has been overdue, among this consumer's recent measurements, and when that value
/// expires. The expiry lets the metric fall again after the message has been processed.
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
