//! [`Wakeups`]: tells the consumers in this process about enqueued messages, so that these do not wait for a poll.
//!
//! A wake-up is only a hint. Consumers poll the store anyway, so one that is lost or too early costs only time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::message::ConsumerGroup;

/// Why a consumer should look for due messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wakeup {
    /// A transaction has enqueued a message, and will probably commit soon. If the application commits with its driver,
    /// no other wake-up follows.
    Enqueued,
    /// A transaction has committed since then. It need not be the same one.
    Committed,
}

/// Shared by an inbox and all that are derived from it.
#[derive(Default)]
pub(crate) struct Wakeups {
    groups: Mutex<HashMap<ConsumerGroup, watch::Sender<Wakeup>>>,
    /// Whether a message was enqueued since the last commit. If not, a commit need not take the lock.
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

    /// Wakes the groups for which a message was enqueued since the last commit.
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
