//! [`GaugeTasks`]: the groups whose pending messages are recorded in the background, and who still uses them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::message::ConsumerGroup;
use crate::telemetry::counts::Counters;

/// An inbox and its clones share their counters, so these show whether any of them is left.
type User = Weak<Counters>;

#[derive(Default)]
pub(crate) struct GaugeTasks(Mutex<HashMap<ConsumerGroup, Vec<User>>>);

impl GaugeTasks {
    /// Adds a user. Returns `true` if the caller has to begin the group's recording.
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

    /// Ends a recording that has had no user since the dropped ones were forgotten. Returns whether it did.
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
