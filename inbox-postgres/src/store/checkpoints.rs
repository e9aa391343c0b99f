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

    /// Does not wait for synchronous standbys. One that has the row also has all commits before it.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.checkpoint_table().swap(group, swap).await
    }

    /// Does not wait for the disk. The checkpoint that relies on the new time comes after it in the log.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.checkpoint_table().redate(key, expected, new).await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        self.upkeep().recorded_ids(group, ids).await
    }

    /// Without the [index for purging](PostgresInbox::setup_sql), it reads at most 500,000 records, and never returns `false`.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.upkeep().finds_processed(group).await
    }
}
