//! What a store remembers about each group, to save work. No answer depends on it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::ConsumerGroup;
use parking_lot::Mutex;

use super::backlog::Backlog;
use super::bounds::BoundsTracker;

/// A group that was not used for this long makes room for others, as with an outbox for each tenant.
const EXPIRY: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(super) struct GroupState {
    pub(super) backlog: Mutex<Backlog>,
    pub(super) tracker: BoundsTracker,
}

/// With the time of the last use.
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

    /// Ignores a group that this store only writes to.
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
