//! Per-group caches that save work. No result depends on them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::ConsumerGroup;
use parking_lot::Mutex;

use super::backlog::Backlog;
use super::bounds::BoundsTracker;

/// A group's state can be evicted after this long without use. This bounds memory when there are many groups, such as
/// an outbox per tenant.
const EXPIRY: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct GroupState {
    pub(super) backlog: Mutex<Backlog>,
    pub(super) tracker: BoundsTracker,
}

/// Each group's cached state, with the time at which it was last used.
#[derive(Default)]
pub(super) struct Groups(Mutex<HashMap<ConsumerGroup, (Arc<GroupState>, Instant)>>);

impl Groups {
    pub(super) fn of(&self, group: &ConsumerGroup) -> Arc<GroupState> {
        self.at(group, Instant::now())
    }

    fn at(&self, group: &ConsumerGroup, now: Instant) -> Arc<GroupState> {
        let mut groups = self.0.lock();
        if groups.len() == groups.capacity() && !groups.contains_key(group) {
            groups.retain(|_, (_, used_at)| now < *used_at + EXPIRY);
        }
        let (state, used_at) = groups.entry(group.clone()).or_insert_with(|| (Arc::default(), now));
        *used_at = now;
        Arc::clone(state)
    }

    /// Records that the group was notified of a new message. Does nothing if the group has no cached state, as when
    /// this store only enqueues to it.
    pub(super) fn note_notification(&self, group: &ConsumerGroup) {
        if let Some((state, _)) = self.0.lock().get(group) {
            state.backlog.lock().note_notification();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_groups_in_use_take_memory() {
        let groups = Groups::default();
        let busy = ConsumerGroup::new("busy").unwrap();
        let state = groups.of(&busy);
        for tenant in 0..1_000 {
            let now = Instant::now() + EXPIRY / 2 * tenant;
            groups.at(&ConsumerGroup::new(tenant.to_string()).unwrap(), now);
            assert!(Arc::ptr_eq(&groups.at(&busy, now), &state));
        }
        assert!(groups.0.lock().len() < 20);
    }
}
