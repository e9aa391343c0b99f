//! [`Wakeups`]: notifies consumers in this process of enqueued messages, so they don't have to wait for their next
//! poll.
//!
//! A notification is only a hint. Consumers poll the store anyway, so a lost or premature notification only adds
//! latency.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::message::ConsumerGroup;

/// A notification that tells a consumer to poll for due messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wakeup {
    /// A transaction enqueued a message, and will probably commit soon.
    ///
    /// A `Committed` notification may never follow. If the application commits directly through its database driver,
    /// this library does not see the commit.
    Enqueued,
    /// A transaction committed after a message was enqueued. It is not necessarily the transaction that enqueued the
    /// message.
    Committed,
}

/// One notification channel per consumer group. Shared by an inbox and every inbox derived from it, for example through
/// `clone` or `for_group`.
#[derive(Default)]
pub(crate) struct Wakeups {
    groups: Mutex<HashMap<ConsumerGroup, watch::Sender<Wakeup>>>,
    /// Whether a message was enqueued since the last commit. If not, a commit has nobody to notify, and skips locking
    /// `groups`.
    expects_commit: AtomicBool,
}

impl Wakeups {
    pub(crate) fn subscribe(&self, group: &ConsumerGroup) -> watch::Receiver<Wakeup> {
        let mut groups = self.groups();
        groups.retain(|_, sender| !sender.is_closed());
        let sender = groups.entry(group.clone());
        sender
            .or_insert_with(|| watch::Sender::new(Wakeup::Committed))
            .subscribe()
    }

    pub(crate) fn send(&self, group: &ConsumerGroup, wakeup: Wakeup) {
        if let Some(sender) = self.groups().get(group) {
            sender.send_replace(wakeup);
            self.expects_commit
                .fetch_or(wakeup == Wakeup::Enqueued, Ordering::Relaxed);
        }
    }

    /// Called after a commit. Notifies every group for which a message was enqueued since the previous commit.
    pub(crate) fn committed(&self) {
        if self.expects_commit.load(Ordering::Relaxed) {
            let groups = self.groups();
            self.expects_commit.store(false, Ordering::Relaxed);
            for sender in groups.values() {
                sender.send_if_modified(|last| std::mem::replace(last, Wakeup::Committed) == Wakeup::Enqueued);
            }
        }
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<ConsumerGroup, watch::Sender<Wakeup>>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
