//! [`Commits`]: tells the consumer's loop when workers commit.
//!
//! A commit mostly waits for the disk, so it is the cheapest time to fetch. Later, the request would compete with the
//! next batch's statements.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Commits {
    messages: AtomicUsize,
    begun: Notify,
}

impl Commits {
    /// Runs the commit of this many messages from the broker. Only the end of the consumer cancels it.
    pub(crate) async fn run<T>(&self, messages: usize, commit: impl Future<Output = T>) -> T {
        self.messages.fetch_add(messages, Ordering::Relaxed);
        self.begun.notify_one();
        let result = commit.await;
        self.messages.fetch_sub(messages, Ordering::Relaxed);
        result
    }

    /// Returns how many messages from the broker are being committed.
    pub(crate) fn messages(&self) -> usize {
        self.messages.load(Ordering::Relaxed)
    }

    /// Waits until another commit has begun.
    pub(crate) async fn begun(&self) {
        self.begun.notified().await;
    }
}
