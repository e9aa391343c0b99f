//! [`Registry`]: tracks the consumers and background tasks that run on an inbox and on the inboxes derived from it.

#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod gauge_tasks;
pub(crate) mod wakeups;

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::error::{Error, ErrorKind, Result};
use crate::message::ConsumerGroup;

/// Tracks running consumers and the background tasks that update metrics. Shared by an inbox and every inbox derived
/// from it, for example through `clone` or `for_group`.
#[derive(Default)]
pub(crate) struct Registry {
    /// What each running consumer reads. Used to reject two consumers of one group that read different sources.
    readers: Mutex<Vec<Weak<Reader>>>,
    #[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
    pub(crate) gauge_tasks: gauge_tasks::GaugeTasks,
}

/// A guard that keeps a consumer registered as reading a source, such as a stream or topic, until it is dropped.
#[derive(Debug)]
#[must_use = "it counts until it is dropped"]
pub struct Reading {
    _reader: Arc<Reader>,
}

#[derive(Debug)]
struct Reader {
    group: ConsumerGroup,
    source: String,
    shares_group: bool,
}

impl Reader {
    fn conflicts_with(&self, other: &Self) -> bool {
        self.group == other.group && self.source != other.source && !(self.shares_group && other.shares_group)
    }
}

impl Registry {
    pub(crate) fn register_source(&self, group: &ConsumerGroup, source: &str, shares_group: bool) -> Result<Reading> {
        let reader = Arc::new(Reader {
            group: group.clone(),
            source: source.into(),
            shares_group,
        });
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        readers.retain(|other| other.strong_count() > 0);
        let mut running = readers.iter().filter_map(Weak::upgrade);
        if let Some(other) = running.find(|other| other.conflicts_with(&reader)) {
            let text = format!(
                "two consumers of the group {group} read different sources ({}; {source}), so only one of them would \
                 process an event that both receive; give one its own group with `Inbox::for_group`, which starts \
                 without records, or, if no event needs both consumers, call `Consumer::share_group` on both",
                other.source
            );
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        readers.push(Arc::downgrade(&reader));
        Ok(Reading { _reader: reader })
    }
}
