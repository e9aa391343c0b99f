//! Implements [`Checkpoints`].

use std::time::SystemTime;

use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Key, MessageId, Result, async_trait};

use super::PostgresInbox;
use crate::driver::Pool;

#[async_trait]
impl<P: Pool> Checkpoints for PostgresInbox<P> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.checkpoint_table().read(group, prefix).await
    }

    /// Does not wait for synchronous standbys. Replication is ordered, so a standby that has the checkpoint also has
    /// every earlier commit.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.checkpoint_table().swap(group, swap).await
    }

    /// Commits without waiting for the WAL flush. This is safe because any checkpoint that relies on the new timestamp
    /// comes later in the WAL.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.checkpoint_table().redate(key, expected, new).await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        self.upkeep().recorded_ids(group, ids).await
    }

    /// If the table lacks the [purge index](PostgresInbox::setup_sql), reads at most 500,000 records, and returns an
    /// error instead of `false` when it finds no processed message.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.upkeep().finds_processed(group).await
    }
}
