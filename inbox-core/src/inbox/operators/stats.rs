//! Statistics of all groups.

use crate::{ConsumerGroup, Inbox, Pending, PendingCounts, RecordCounts, Result, Upkeep};

/// The numbers of records and pending messages of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStats {
    /// The consumer group.
    pub group: ConsumerGroup,
    /// The records.
    pub records: RecordCounts,
    /// The pending messages.
    pub pending: PendingCounts,
}

impl GroupStats {
    /// Returns the number of processed messages.
    pub const fn done(&self) -> u64 {
        // These messages have a record, although they are not processed.
        let pending = &self.pending;
        let others = pending.waiting + pending.running + pending.dead + pending.discarded;
        self.records.total.saturating_sub(others)
    }
}

impl<S: Upkeep + Pending> Inbox<S> {
    /// Counts the records and pending messages of **every group** in the store. The groups are in alphabetical order.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::groups`], [`Upkeep::count_records`] and [`Pending::count_pending`].
    pub async fn stats(&self) -> Result<Vec<GroupStats>> {
        let mut stats = Vec::new();
        for group in self.store.groups().await? {
            stats.push(GroupStats {
                records: self.store.count_records(&group).await?,
                pending: self.store.count_pending(&group).await?,
                group,
            });
        }
        Ok(stats)
    }
}
