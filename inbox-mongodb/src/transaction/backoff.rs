//! [`Backoff`] for retrying after a write conflict. MongoDB aborts a conflicting transaction instead of blocking it.

use std::time::Duration;

/// Exponential backoff with jitter.
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(initial: Duration, max: Duration) -> Self {
        Self { next: initial, max }
    }

    /// Sleeps for 50% to 100% of the current delay, then doubles the delay up to `max`. The jitter keeps transactions
    /// that aborted each other from retrying in lockstep.
    pub(crate) async fn wait(&mut self) {
        let random = u32::from(uuid::Uuid::new_v4().as_bytes()[0]);
        tokio::time::sleep(self.next / 2 + self.next * random / 512).await;
        self.next = self.max.min(self.next * 2);
    }
}
