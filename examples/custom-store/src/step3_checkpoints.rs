//! Step 3: checkpoints. With them, a consumer notices that the file was restored from a backup, and processes the lost
//! messages again. Records need not outlive a replay, and operators can pause a group.
//!
//! All rules are in the documentation of [`Checkpoints`]. The store only keeps texts, and does not interpret them.

use std::time::SystemTime;

use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Key, Result, async_trait, to_ticks};
use redb::{ReadableTable, TableDefinition};

use crate::RedbInbox;
use crate::step1_required::{MICROSECOND, RECORDS, id_of};

/// Texts by group and name. They are in the same database as the records, so that a backup has both from the same moment.
pub(crate) const CHECKPOINTS: TableDefinition<(&str, &str), &str> = TableDefinition::new("inbox_checkpoints");

/// The file cannot be replaced while it is open, so a constant is enough. With a database server, use a text that changes
/// whenever it can have lost a commit, such as its identity and the time of its start. No law can test that.
const TIMELINE: &str = "redb";

#[async_trait]
impl Checkpoints for RedbInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.read(|tx| {
            let mut rows = Vec::new();
            for entry in tx.open_table(CHECKPOINTS)?.range((group.as_str(), prefix)..)? {
                let (id, text) = entry?;
                let (its_group, name) = id.value();
                if its_group != group.as_str() || !name.starts_with(prefix) {
                    break;
                }
                rows.push((name.to_owned(), text.value().to_owned()));
            }
            Ok(CheckpointRows::new(rows, self.now(), TIMELINE.into()))
        })
    }

    // With several writers, compare the text and the timeline in the statement that writes.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.write(|tx| {
            let (mut table, id) = (tx.open_table(CHECKPOINTS)?, (group.as_str(), swap.name));
            let current = table.get(id)?.map(|text| text.value().to_owned());
            if swap.timeline != TIMELINE || current.as_deref() != swap.expected {
                return Ok(false);
            }
            match swap.new {
                Some(text) => table.insert(id, text)?,
                None => table.remove(id)?,
            };
            Ok(true)
        })
        .await
    }

    // Consumers date one record before each checkpoint. So they notice if only the records are restored.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.write(|tx| {
            let (mut records, id) = (tx.open_table(RECORDS)?, id_of(key.group(), key.id()));
            let current = records.get(id)?.map(|record| record.value().0);
            if current != Some(to_ticks(expected, MICROSECOND)) {
                return Ok(None);
            }
            records.insert(id, (to_ticks(new, MICROSECOND), None))?;
            Ok(Some(new))
        })
        .await
    }
}
