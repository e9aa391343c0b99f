//! [`Registry`]: tracks the consumers and background tasks that run on an inbox and on the inboxes derived from it.

#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod gauge_tasks;
pub(crate) mod wakeups;

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::message::ConsumerGroup;

/// Tracks running consumers and the background tasks that update metrics. Shared by an inbox and every inbox derived
/// from it, for example through `clone` or `for_group`.
#[derive(Default)]
pub(crate) struct Registry {
    /// The group and source (such as a stream or topic) of each running consumer. Used to warn when two consumers of
    /// one group read different sources.
    sources: Mutex<Vec<(ConsumerGroup, Weak<str>)>>,
    #[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
    pub(crate) gauge_tasks: gauge_tasks::GaugeTasks,
}

/// A guard that keeps a consumer registered as reading a source, such as a stream or topic, until it is dropped.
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
                code = "group_has_multiple_sources",
                %group, source, other_source = &*other,
                help = "Unless ids are unique across both sources, give each consumer its own group with \
                        `Inbox::for_group`.",
                "two consumers in one group read different sources; a message whose id the other source has used \
                 is skipped or becomes a dead letter"
            );
        }
        let source = Arc::from(source);
        sources.push((group.clone(), Arc::downgrade(&source)));
        Reading { _source: source }
    }
}
