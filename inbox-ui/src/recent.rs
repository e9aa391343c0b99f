//! In-memory caches for recent retries, discards and restores: which messages they affect, and their progress. Pages
//! must also work on a cache miss, because this server may restart, or another server may handle the next request.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use inbox_core::{ConsumerGroup, Error, Selection};
use tokio::sync::watch;
use uuid::Uuid;

const MAX_ENTRIES: usize = 100;

/// Maximum number of messages that a cache's entries may refer to in total. The newest entry is kept even if it alone
/// exceeds the limit.
const MAX_MESSAGES: usize = 1_000_000;

/// A cache of message sets. An entry holds one of two things:
///
/// - The messages that a confirmation page counted, so that confirming changes exactly those.
/// - The messages that an action changed, so that we can undo a discard or show the results of a retry.
pub(crate) type Selections = Recent<Arc<Selection>>;

pub(crate) type Jobs = Recent<watch::Receiver<Job>>;

/// The progress of a retry, discard or restore. The job runs in the background, even if the user leaves the page.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) selected: u64,
    pub(crate) changed: u64,
    pub(crate) stage: Stage,
}

#[derive(Clone)]
pub(crate) enum Stage {
    Running,
    /// Finished. Holds the handle under which [`Selections`] stores the changed messages.
    Done(u64),
    Failed(Error),
}

/// A bounded FIFO cache. Each value gets a random handle that links and forms use to refer to it.
pub(crate) struct Recent<T>(Mutex<VecDeque<Entry<T>>>);

struct Entry<T> {
    group: ConsumerGroup,
    handle: u64,
    messages: usize,
    value: T,
}

impl<T: Clone> Recent<T> {
    /// Inserts a value and returns its handle, evicting the oldest entries if necessary. `messages` is the value's
    /// size, counted against [`MAX_MESSAGES`].
    pub(crate) fn add(&self, group: &ConsumerGroup, messages: usize, value: T) -> u64 {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut total = messages + entries.iter().map(|entry| entry.messages).sum::<usize>();
        while entries.len() >= MAX_ENTRIES || total > MAX_MESSAGES {
            let Some(oldest) = entries.pop_front() else { break };
            total -= oldest.messages;
        }
        let (group, handle) = (group.clone(), Uuid::new_v4().as_u64_pair().1);
        entries.push_back(Entry {
            group,
            handle,
            messages,
            value,
        });
        handle
    }

    pub(crate) fn get(&self, group: &ConsumerGroup, handle: u64) -> Option<T> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries
            .iter()
            .find(|entry| entry.handle == handle && entry.group == *group);
        entry.map(|entry| entry.value.clone())
    }
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
