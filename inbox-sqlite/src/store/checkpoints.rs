//! Implements [`Checkpoints`].

use std::time::SystemTime;

use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Key, Result, async_trait};

use super::SqliteInbox;
use crate::checkpoints::{self, Swap};

#[async_trait]
impl Checkpoints for SqliteInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let group = group.clone();
        let prefix = prefix.to_owned();
        let read = self.read("read the checkpoints", move |sql, connection| {
            checkpoints::read(connection, &sql.names, group.as_str(), &prefix)
        });
        let read = read.await?;
        // Check that the database file was not deleted or replaced. Every commit checks this, but that is not enough:
        // if a checkpoint says that a message is already processed, the consumer acks it without any commit.
        self.files.ensure_in_place()?;
        Ok(read)
    }

    /// Waits for the writer connection in the same FIFO queue as handlers, so a busy consumer cannot starve checkpoint
    /// writes.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let swap = Swap {
            group: group.clone(),
            name: swap.name.to_owned(),
            timeline: swap.timeline.to_owned(),
            expected: swap.expected.map(str::to_owned),
            new: swap.new.map(str::to_owned),
        };
        self.write("write a checkpoint", move |sql, tx| {
            checkpoints::swap(tx, &sql.names, &swap)
        })
        .await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let key = key.clone();
        let is_changed = self.write("change the time of a record", move |sql, tx| {
            checkpoints::redate(tx, &sql.names, &key, expected, new)
        });
        Ok(is_changed.await?.then_some(new))
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let group = group.clone();
        self.read("look for a processed message", move |sql, connection| {
            checkpoints::has_processed_messages(connection, &sql.names, &group)
        })
        .await
    }
}
