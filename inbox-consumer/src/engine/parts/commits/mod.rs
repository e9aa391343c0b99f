//! [`Commits`]: uses the time in which a commit waits for the disk.
//!
//! That is the cheapest time to fetch, because later the request would compete with the next batch's statements. It is also
//! when the next transaction [begins early](early_begin).

mod early_begin;

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

pub(crate) use self::early_begin::EarlyBegin;

pub(crate) struct Commits {
    messages: AtomicUsize,
    begun: Notify,
    pub(crate) early_begin: EarlyBegin,
}

impl Commits {
    pub(crate) fn new() -> Self {
        Self {
            messages: AtomicUsize::new(0),
            begun: Notify::new(),
            early_begin: EarlyBegin::new(),
        }
    }

    /// Runs the commit of this many messages from the broker. Only the end of the consumer cancels it.
    pub(crate) async fn run<T>(&self, messages: usize, commit: impl Future<Output = T>) -> T {
        self.early_begin.committing();
        if messages > 0 {
            self.messages.fetch_add(messages, Ordering::Relaxed);
            self.begun.notify_one();
        }
        let result = commit.await;
        self.messages.fetch_sub(messages, Ordering::Relaxed);
        result
    }

    /// Returns how many messages from the broker are being committed.
    pub(crate) fn messages(&self) -> usize {
        self.messages.load(Ordering::Relaxed)
    }

    /// Waits until another commit of messages from the broker has begun.
    pub(crate) async fn begun(&self) {
        self.begun.notified().await;
    }
}
