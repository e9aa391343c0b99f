//! [`Shards`]: access to the checkpoint table of each of a store's shards.

use super::CheckpointTable;
use crate::error::{ErrorKind, Result};
use crate::message::ConsumerGroup;
use crate::store::{Checkpoints, InboxStore};

/// The checkpoint storage of each of a store's shards. An unsharded store counts as one shard, or as none if it does
/// not support checkpoints.
pub(crate) struct Shards<'s> {
    unsharded: Option<&'s dyn Checkpoints>,
    per_shard: Vec<Box<dyn Checkpoints + 's>>,
}

impl<'s> Shards<'s> {
    pub(crate) fn of(store: &'s impl InboxStore) -> Self {
        let unsharded = store.checkpoints();
        let per_shard = unsharded.map(Checkpoints::per_shard).unwrap_or_default();
        Self { unsharded, per_shard }
    }

    pub(crate) fn all(&self) -> Vec<&dyn Checkpoints> {
        if self.per_shard.is_empty() {
            return self.unsharded.into_iter().collect();
        }
        self.per_shard.iter().map(|shard| &**shard).collect()
    }

    /// Reads each shard's checkpoint table with [`read_table`], skipping shards that have no such table.
    pub(crate) async fn tables<'t>(&'t self, group: &'t ConsumerGroup) -> Result<Vec<CheckpointTable<'t>>> {
        let mut tables = Vec::new();
        for shard in self.all() {
            tables.extend(read_table(shard, group).await?);
        }
        Ok(tables)
    }
}

/// Reads a shard's checkpoint table, without the overflow rows of large checkpoints. Returns `None` if the table is
/// missing or the store does not support checkpoints.
pub(crate) async fn read_table<'s>(
    shard: &'s dyn Checkpoints,
    group: &'s ConsumerGroup,
) -> Result<Option<CheckpointTable<'s>>> {
    none_if_missing(CheckpointTable::read_without_parts(shard, group).await)
}

/// Maps the errors for a missing or unsupported checkpoint table to `None`.
pub(super) fn none_if_missing(table: Result<CheckpointTable<'_>>) -> Result<Option<CheckpointTable<'_>>> {
    match table {
        Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
        table => table.map(Some),
    }
}
