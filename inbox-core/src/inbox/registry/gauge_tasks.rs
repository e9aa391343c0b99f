//! [`GaugeTasks`]: tracks which groups have a background task that updates their pending-message gauges, and which
//! inboxes still need each task.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::message::ConsumerGroup;
use crate::telemetry::counts::Counters;

/// An inbox that needs a gauge task. An inbox and its clones share one `Counters`, so this weak reference stays alive
/// until the last clone is dropped.
type User = Weak<Counters>;

#[derive(Default)]
pub(crate) struct GaugeTasks(Mutex<HashMap<ConsumerGroup, Vec<User>>>);

impl GaugeTasks {
    /// Registers an inbox as a user of the group's gauge task. Returns `true` if the group has no task yet, in which
    /// case the caller must spawn it.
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

    /// Unregisters the group's gauge task if `forget_dropped_users` left it without users and none has registered
    /// since. Returns `true` if so, in which case the task must exit.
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
