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

    /// Does not wait for synchronous standbys. A checkpoint states which messages are processed, so it must not survive
    /// a failover that loses their commits. Replication is ordered, so a standby that has the checkpoint also has those
    /// earlier commits.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.checkpoint_table().swap(group, swap).await
    }

    /// Commits the record's new timestamp without waiting for the WAL flush, so a crash can lose the change. This is
    /// safe: a checkpoint that refers to the new timestamp comes later in the WAL, so the crash loses that checkpoint
    /// too.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.checkpoint_table().redate(key, expected, new).await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        self.upkeep().recorded_ids(group, ids).await
    }

    /// Needs the [purge index](PostgresInbox::setup_sql) to return `false`. Without that index, this method reads at
    /// most 500,000 records, and returns an error if none of them belongs to a processed message of the group.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.upkeep().finds_processed(group).await
    }
}
