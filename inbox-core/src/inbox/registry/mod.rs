//! [`Registry`]: what runs on the inboxes that are derived from the same one.

#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod gauge_tasks;
pub(crate) mod wakeups;

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::message::ConsumerGroup;

/// Shared by an inbox and all that are derived from it.
#[derive(Default)]
pub(crate) struct Registry {
    /// What the running consumers read.
    sources: Mutex<Vec<(ConsumerGroup, Weak<str>)>>,
    #[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
    pub(crate) gauge_tasks: gauge_tasks::GaugeTasks,
}

/// Says that a consumer reads a source, until it is dropped.
#[derive(Debug)]
#[must_use = "it counts until it is dropped"]
pub struct Reading {
    _source: Arc<str>,
}

impl Registry {
    pub(crate) fn register_source(&self, group: &ConsumerGroup, source: &str) -> Reading {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        sources.retain(|(_, source)| source.strong_count() > 0);
        let of_group = sources.iter().filter(|(other, _)| other == group);
        if let Some(other) = of_group
            .filter_map(|(_, other)| other.upgrade())
            .find(|other| **other != *source)
        {
            tracing::warn!(
                %group,
                source,
                other_source = &*other,
                "two consumers of one inbox group read different sources, so each retries the other's messages with its own \
                 handler; unless the handlers are the same, give each a group of its own with `Inbox::for_group`"
            );
        }
        let source = Arc::from(source);
        sources.push((group.clone(), Arc::downgrade(&source)));
        Reading { _source: source }
    }
}
