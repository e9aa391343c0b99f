//! [`GaugeTasks`]: tracks the background tasks that publish each group's number of pending messages as metrics.
//!
//! There is one task per group. We also track the inboxes that use each task, so that the task can exit when they are
//! gone.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::message::ConsumerGroup;
use crate::telemetry::counts::Counters;

/// A handle that tells whether an inbox, and with it the need for a metrics task, still exists. We point to the inbox's
/// `Counters` because all its clones share them, so the reference stays alive until the last clone is dropped.
type User = Weak<Counters>;

#[derive(Default)]
pub(crate) struct GaugeTasks(Mutex<HashMap<ConsumerGroup, Vec<User>>>);

impl GaugeTasks {
    /// Registers an inbox as a user of the background task that updates the group's gauges. Returns `true` if the group
    /// has no such task yet, in which case the caller must spawn it.
    pub(crate) fn register(&self, group: &ConsumerGroup, user: &Arc<Counters>) -> bool {
        let mut groups = self.groups();
        let is_first = !groups.contains_key(group);
        let users = groups.entry(group.clone()).or_default();
        users.retain(is_alive);
        users.push(Arc::downgrade(user));
        is_first
    }

    pub(crate) fn forget_dropped_users(&self, group: &ConsumerGroup) {
        if let Some(users) = self.groups().get_mut(group) {
            users.retain(is_alive);
        }
    }

    /// Unregisters the task that updates the group's gauges, if no inbox is registered as its user. Returns `true` if
    /// so, in which case the task must exit.
    ///
    /// A dropped inbox stays registered until `forget_dropped_users` removes it.
    pub(crate) fn end_if_unused(&self, group: &ConsumerGroup) -> bool {
        let mut groups = self.groups();
        let is_unused = groups.get(group).is_none_or(Vec::is_empty);
        if is_unused {
            groups.remove(group);
        }
        is_unused
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<ConsumerGroup, Vec<User>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_alive(user: &User) -> bool {
    user.strong_count() > 0
}
