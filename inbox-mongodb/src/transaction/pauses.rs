//! [`Pauses`], by which a transaction waits for another one. The server never lets it wait, but aborts it.

use std::time::Duration;

/// Pauses that double.
pub(crate) struct Pauses {
    next: Duration,
    longest: Duration,
}

impl Pauses {
    pub(crate) const fn between(first: Duration, longest: Duration) -> Self {
        Self { next: first, longest }
    }

    /// Waits for a random part of the next pause, which separates transactions that have aborted each other.
    pub(crate) async fn next(&mut self) {
        let random = u32::from(uuid::Uuid::new_v4().as_bytes()[0]);
        tokio::time::sleep(self.next / 2 + self.next * random / 512).await;
        self.next = self.longest.min(self.next * 2);
    }
}
