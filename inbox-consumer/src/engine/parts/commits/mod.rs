//! [`Commits`]: does useful work while a commit waits for the disk.
//!
//! During a commit, we fetch more messages from the broker and open the [next] transaction. Fetching after the commit
//! would be slower, because the fetch would compete with the next batch's database statements.

mod chained;
mod early_begin;
mod key_commits;
mod next;

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

pub(crate) use self::next::NextTransactions;
use crate::engine::options::Options;
use crate::engine::store::AnyInbox;

pub(crate) struct Commits {
    messages: AtomicUsize,
    commit_started: Notify,
    pub(crate) next: NextTransactions,
}

impl Commits {
    pub(crate) fn new(shards: &[&AnyInbox], options: &Options) -> Self {
        Self {
            messages: AtomicUsize::new(0),
            commit_started: Notify::new(),
            next: NextTransactions::new(shards, options),
        }
    }

    /// Awaits `commit`, the commit of a transaction with `messages` broker deliveries. These deliveries are almost
    /// done, so we let the fetch loop know that it can already fetch more.
    ///
    /// Not cancel safe, but only cancelled when the consumer exits.
    pub(crate) async fn run<T>(&self, messages: usize, commit: impl Future<Output = T>) -> T {
        if messages > 0 {
            self.messages.fetch_add(messages, Ordering::Relaxed);
            self.commit_started.notify_one();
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
    pub(crate) async fn commit_started(&self) {
        self.commit_started.notified().await;
    }
}
