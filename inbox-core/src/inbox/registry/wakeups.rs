//! [`Wakeups`]: notifies consumers in this process of enqueued messages, so they don't have to wait for their next
//! poll.
//!
//! A notification is only a hint. Consumers poll the store anyway, so a lost or premature notification only adds
//! latency.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use tokio::time::Instant;

use crate::message::{ConsumerGroup, MessageId};
use crate::store::types::PendingMessage;

/// How many enqueues we track per group. A message that was rolled back, or that another process dequeued, is never
/// found here, so we have to forget the oldest.
const MAX_UNFOUND: usize = 32;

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

/// A due message that this process has enqueued, and that none of its consumers has dequeued.
struct Unfound {
    id: MessageId,
    /// The time of the enqueue, or of the first commit after it.
    since: Instant,
    awaits_commit: bool,
}

struct Group {
    sender: watch::Sender<Wakeup>,
    /// Ordered by [`Unfound::since`].
    unfound: VecDeque<Unfound>,
}

/// One notification channel per consumer group. Shared by an inbox and every inbox derived from it, for example through
/// `clone` or `for_group`.
#[derive(Default)]
pub(crate) struct Wakeups {
    groups: Mutex<HashMap<ConsumerGroup, Group>>,
    /// Whether a message was enqueued since the last commit. If not, a commit has nobody to notify, and skips locking
    /// `groups`.
    expects_commit: AtomicBool,
}

impl Wakeups {
    pub(crate) fn subscribe(&self, group: &ConsumerGroup) -> watch::Receiver<Wakeup> {
        let mut groups = self.groups();
        groups.retain(|_, group| !group.sender.is_closed());
        let group = groups.entry(group.clone()).or_insert_with(|| Group {
            sender: watch::Sender::new(Wakeup::Committed),
            unfound: VecDeque::new(),
        });
        group.sender.subscribe()
    }

    pub(crate) fn send(&self, group: &ConsumerGroup, wakeup: Wakeup) {
        if let Some(group) = self.groups().get(group) {
            group.sender.send_replace(wakeup);
        }
    }

    /// Called after a transaction has enqueued a due message. For a batch, one id is enough, because finding any of its
    /// messages proves that the transaction has committed.
    pub(crate) fn enqueued(&self, group: &ConsumerGroup, id: MessageId) {
        if let Some(group) = self.groups().get_mut(group) {
            if group.unfound.len() == MAX_UNFOUND {
                group.unfound.pop_front();
            }
            group.unfound.push_back(Unfound {
                id,
                since: Instant::now(),
                awaits_commit: true,
            });
            group.sender.send_replace(Wakeup::Enqueued);
            self.expects_commit.store(true, Ordering::Relaxed);
        }
    }

    /// Called after a commit. Notifies every group with a message that was enqueued since the previous commit, and has
    /// not been found. So the commit of a handler that enqueued nothing does not cause a search for its own message.
    ///
    /// We cannot ask the transaction whether it enqueued something. A handler may have enqueued through a savepoint,
    /// which is another value of another type.
    pub(crate) fn committed(&self) {
        if !self.expects_commit.load(Ordering::Relaxed) {
            return;
        }
        let mut groups = self.groups();
        self.expects_commit.store(false, Ordering::Relaxed);
        let now = Instant::now();
        for Group { sender, unfound } in groups.values_mut() {
            if unfound.back().is_some_and(|message| message.awaits_commit) {
                // If this was another transaction's commit, the right one will notify nobody. Resetting the time makes
                // consumers poll often again.
                for message in unfound.iter_mut().filter(|message| message.awaits_commit) {
                    (message.since, message.awaits_commit) = (now, false);
                }
                sender.send_replace(Wakeup::Committed);
            }
        }
    }

    pub(crate) fn mark_found(&self, group: &ConsumerGroup, dequeued: &[PendingMessage]) {
        if let Some(group) = self.groups().get_mut(group) {
            let is_found = |id| dequeued.iter().any(|pending| pending.message.id == id);
            group.unfound.retain(|message| !is_found(message.id));
        }
    }

    pub(crate) fn latest_enqueue(&self, group: &ConsumerGroup) -> Option<Instant> {
        Some(self.groups().get(group)?.unfound.back()?.since)
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<ConsumerGroup, Group>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
