//! [`Backoff`], by which a transaction waits for another one. The server never lets it wait, but aborts it.

use std::time::Duration;

/// Pauses that double.
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(initial: Duration, max: Duration) -> Self {
        Self { next: initial, max }
    }

    /// Waits for a random part of the next pause, which separates transactions that have aborted each other.
    pub(crate) async fn wait(&mut self) {
        let random = u32::from(uuid::Uuid::new_v4().as_bytes()[0]);
        tokio::time::sleep(self.next / 2 + self.next * random / 512).await;
        self.next = self.max.min(self.next * 2);
    }
}
