//! [`Shards`]: finds the checkpoints of each shard of a store.

use super::CheckpointTable;
use crate::error::{ErrorKind, Result};
use crate::message::ConsumerGroup;
use crate::store::{Checkpoints, InboxStore};

/// The checkpoints of each shard of a store. A store without shards counts as one, unless it keeps no checkpoints.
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

    /// Reads the [table](read_table) of each shard that has one.
    pub(crate) async fn tables<'t>(&'t self, group: &'t ConsumerGroup) -> Result<Vec<CheckpointTable<'t>>> {
        let mut tables = Vec::new();
        for shard in self.all() {
            tables.extend(read_table(shard, group).await?);
        }
        Ok(tables)
    }
}

/// Reads a shard's table without the parts of large checkpoints. Returns `None` if the database keeps no checkpoints.
pub(crate) async fn read_table<'s>(
    shard: &'s dyn Checkpoints,
    group: &'s ConsumerGroup,
) -> Result<Option<CheckpointTable<'s>>> {
    none_if_missing(CheckpointTable::read_without_parts(shard, group).await)
}

/// Returns `None` if the database keeps no checkpoints.
pub(super) fn none_if_missing(table: Result<CheckpointTable<'_>>) -> Result<Option<CheckpointTable<'_>>> {
    match table {
        Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Unsupported) => Ok(None),
        table => table.map(Some),
    }
}
