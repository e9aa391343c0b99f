//! What this process remembers between requests. The pages also work without it, because the process can restart, and
//! another one can answer the next request.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use inbox_core::{ConsumerGroup, Error, Selection};
use tokio::sync::watch;
use uuid::Uuid;

const MAX_ENTRIES: usize = 100;

/// The most messages in all entries, unless the newest one alone has more.
const MAX_MESSAGES: usize = 1_000_000;

/// The messages that confirmations have counted, and those that were changed.
pub(crate) type Selections = Recent<Arc<Selection>>;

pub(crate) type Jobs = Recent<watch::Receiver<Job>>;

/// A change of messages, which continues if its viewer leaves.
#[derive(Clone)]
pub(crate) struct Job {
    pub(crate) selected: u64,
    pub(crate) changed: u64,
    pub(crate) stage: Stage,
}

#[derive(Clone)]
pub(crate) enum Stage {
    Running,
    /// With the number of the changed messages' entry in [`Selections`].
    Done(u64),
    Failed(Error),
}

/// The newest values, each with a random number for links and forms.
pub(crate) struct Recent<T>(Mutex<VecDeque<Entry<T>>>);

struct Entry<T> {
    group: ConsumerGroup,
    handle: u64,
    messages: usize,
    value: T,
}

impl<T: Clone> Recent<T> {
    /// Remembers a value that holds this many messages, and returns its number.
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
