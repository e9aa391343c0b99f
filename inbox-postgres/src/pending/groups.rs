//! What a store remembers about each group, to save work. No answer depends on it.

use std::collections::HashMap;
use std::sync::Arc;

use inbox_core::ConsumerGroup;
use parking_lot::Mutex;

use super::backlog::Backlog;
use super::bounds::Surveyor;

#[derive(Default)]
pub(super) struct GroupState {
    pub(super) backlog: Mutex<Backlog>,
    pub(super) surveyor: Surveyor,
}

#[derive(Default)]
pub(super) struct Groups(Mutex<HashMap<ConsumerGroup, Arc<GroupState>>>);

impl Groups {
    pub(super) fn of(&self, group: &ConsumerGroup) -> Arc<GroupState> {
        Arc::clone(self.0.lock().entry(group.clone()).or_default())
    }

    /// Ignores a group that this store only writes to.
    pub(super) fn note_wakeup(&self, group: &ConsumerGroup) {
        if let Some(state) = self.0.lock().get(group) {
            state.backlog.lock().note_wakeup();
        }
    }
}
