//! The implementation of [`Checkpoints`] for [`MemoryInbox`].

use std::time::SystemTime;

use async_trait::async_trait;

use super::MemoryInbox;
use crate::error::Result;
use crate::message::{ConsumerGroup, Key};
use crate::store::{CheckpointRows, CheckpointSwap, Checkpoints};

/// A store reports a *timeline* string, which changes whenever the database may have lost commits, as in a failover.
/// The in-memory store has no failovers, so its timeline is constant.
const TIMELINE: &str = "memory";

#[async_trait]
impl<W: Send + 'static> Checkpoints for MemoryInbox<W> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let state = self.shared.lock();
        let mut rows = state.checkpoints.get(group).cloned().unwrap_or_default();
        rows.retain(|name, _| name.starts_with(prefix));
        let mut read = CheckpointRows::new(rows, state.now(), TIMELINE.into());
        read.simulated_time = Some(read.now);
        Ok(read)
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let mut state = self.shared.lock();
        let rows = state.checkpoints.entry(group.clone()).or_default();
        if swap.timeline != TIMELINE || rows.get(swap.name).map(String::as_str) != swap.expected {
            return Ok(false);
        }
        match swap.new {
            Some(text) => rows.insert(swap.name.into(), text.into()),
            None => rows.remove(swap.name),
        };
        Ok(true)
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        match self.shared.lock().records.get_mut(key) {
            Some(record) if record.at == Some(expected) => Ok(Some(*record.at.insert(new))),
            _ => Ok(None),
        }
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let state = self.shared.lock();
        let is_processed = |key: &Key| key.group() == group && !state.pending.contains_key(key);
        Ok(state.records.keys().any(is_processed))
    }
}
