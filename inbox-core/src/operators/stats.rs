//! Per-group statistics on records and pending messages.

use std::time::{Duration, SystemTime};

use super::PendingFilter;
use crate::checkpoints::shards::{Shards, read_table};
use crate::checkpoints::{Canary, CheckpointTable};
use crate::error::{ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::{ConsumerGroup, Message, MessageId};
use crate::store::types::{PendingCounts, PendingMessage, PendingState, RecordCounts};
use crate::store::{Pending, Upkeep};
use crate::timers::slot::Slot;

/// The number of messages to read at once.
const PAGE_SIZE: u32 = 1_000;

/// A consumer group's record and pending message counts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStats {
    /// The consumer group.
    pub group: ConsumerGroup,
    /// The counts of deduplication records. Excludes the few records that consumers write for their own bookkeeping.
    pub records: RecordCounts,
    /// The pending message counts.
    pub pending: PendingCounts,
    /// The number of messages processed in each recent minute, newest first. Unlike [`RecordCounts::per_minute`], this
    /// excludes pending messages. Only [`Inbox::group_stats`] populates this field.
    pub done_per_minute: Vec<u64>,
    /// The number of failed messages that are still unprocessed, for each recent minute, newest first. A message counts
    /// toward the minute in which it became pending.
    pub failed_per_minute: Vec<u64>,
}

impl GroupStats {
    /// Returns the number of processed messages.
    pub const fn done(&self) -> u64 {
        // A message also gets a deduplication record when it is stored for later processing. Subtract these unprocessed
        // messages from the record count.
        let pending = &self.pending;
        let others = pending.waiting + pending.running + pending.dead + pending.discarded;
        self.records.total.saturating_sub(others)
    }
}

/// # For operators: groups
impl<S: Upkeep> Inbox<S> {
    /// Returns all groups of the store that have records, pending messages, timers or schedules, in alphabetical order.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::groups`].
    pub async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let owner = |group| Slot::owner(&group).unwrap_or(group);
        let mut groups: Vec<ConsumerGroup> = self.store.groups().await?.into_iter().map(owner).collect();
        groups.sort();
        groups.dedup();
        Ok(groups)
    }
}

/// # For operators: statistics
impl<S: Upkeep + Pending> Inbox<S> {
    /// Counts the records and pending messages of **every group** in the store. The groups are in alphabetical order.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::groups`], [`Upkeep::count_records`] and [`Pending::count_pending`].
    pub async fn stats(&self) -> Result<Vec<GroupStats>> {
        let mut stats = Vec::new();
        for group in self.groups().await? {
            stats.push(self.for_group(group)?.group_stats(0).await?);
        }
        Ok(stats)
    }

    /// Counts the records and pending messages of this inbox's group, including how many messages were processed or
    /// failed in each of the last `minutes` minutes (at most 60).
    ///
    /// This method reads the messages that became pending in that period. If there are 1,000 or more, it may read all
    /// pending messages. It assumes that this machine's clock agrees with the store's.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::count_records`], [`Pending::count_pending`], [`Pending::list_pending`] and
    /// [`Pending::scan_pending`].
    pub async fn group_stats(&self, minutes: u8) -> Result<GroupStats> {
        let now = SystemTime::now();
        let mut stats = GroupStats {
            group: self.group().clone(),
            records: self.store.count_records(self.group()).await?,
            pending: self.count_pending().await?,
            done_per_minute: Vec::new(),
            failed_per_minute: Vec::new(),
        };
        for age in self.marker_record_ages().await? {
            let records = &mut stats.records;
            records.total = records.total.saturating_sub(1);
            let minute = usize::try_from(age.as_secs() / 60).unwrap_or(usize::MAX);
            if let Some(count) = records.per_minute.get_mut(minute) {
                *count = count.saturating_sub(1);
            }
        }
        let mut unfinished = RecordCounts::default();
        let mut failed = RecordCounts::default();
        if minutes > 0 && stats.done() < stats.records.total {
            let start = now - Duration::from_secs(60 * u64::from(minutes.min(60)));
            self.for_each_pending_since(start, |pending| {
                unfinished.add(pending.created_at, now);
                if pending.state == PendingState::Dead || !pending.error.is_empty() {
                    failed.add(pending.created_at, now);
                }
            })
            .await?;
        }
        // For each minute, processed messages = records - pending messages.
        //
        // The two counts were taken at slightly different times, so their minute boundaries differ. A pending message
        // can land in minute 3 while its record lands in minute 4. If minute 3 then has more pending messages than
        // records, we subtract the surplus from minute 4.
        let mut surplus = 0;
        for minute in 0..usize::from(minutes.min(60)) {
            let records = stats.records.per_minute[minute];
            let unfinished = unfinished.per_minute[minute] + surplus;
            surplus = unfinished.saturating_sub(records);
            let done = records.saturating_sub(unfinished).min(stats.done());
            stats.done_per_minute.push(done);
            stats.failed_per_minute.push(failed.per_minute[minute]);
        }
        Ok(stats)
    }

    /// Returns the ages of the marker records, which belong to no message and so must be left out of the statistics.
    /// Consumers write these dummy records to detect purges and database restores.
    ///
    /// The checkpoint table tells us which markers to look for. We skip a shard if its table cannot be read, because
    /// statistics must still work without checkpoints.
    async fn marker_record_ages(&self) -> Result<Vec<Duration>> {
        let shards = Shards::of(self.store());
        let mut ages = Vec::new();
        let shards = shards.all();
        for &shard in &shards {
            let Ok(Some(table)) = read_table(shard, self.group()).await else {
                continue;
            };
            let canaries = table.notes().unwrap_or_default().canaries;
            let mut ids: Vec<_> = canaries.iter().map(Canary::id).collect();
            ids.push(CheckpointTable::seal_id());
            // Every shard stores its marker (dummy) records under the same ids, and `find` below searches all shards.
            // Keep only the ids that this shard has, or we would count records that exist only on other shards.
            //
            // `find` may still return another shard's copy. Its timestamp is close enough, because the shards write
            // their markers at about the same time.
            if shards.len() > 1 {
                ids = shard.may_have_records(self.group(), &ids).await?;
            }
            for id in ids {
                let record = self.store.find(&self.key(id)).await?;
                let at = record.and_then(|record| record.processed_at);
                ages.extend(at.map(|at| table.now().duration_since(at).unwrap_or_default()));
            }
        }
        Ok(ages)
    }

    /// Calls `visit` for each pending message that was created since `start` and has a deduplication record. Messages
    /// in the `Leased` state have no record yet, so they are skipped.
    async fn for_each_pending_since(
        &self,
        start: SystemTime,
        mut visit: impl FnMut(&PendingMessage) + Send,
    ) -> Result<()> {
        let mut visit = |pending: &PendingMessage| {
            if pending.state != PendingState::Leased {
                visit(pending);
            }
        };
        match self.store.visit_pending(self.group(), start, &mut visit).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => {}
            visited => return visited,
        }
        let any = Message::new(MessageId::new("any")?, []);
        let mut after = PendingMessage::new(self.group().clone(), any, PendingState::Dead);
        after.created_at = start;
        let page = self.list_pending(None::<PendingState>, Some(&after), PAGE_SIZE).await?;
        if page.len() < PAGE_SIZE as usize {
            page.iter().for_each(visit);
            return Ok(());
        }
        // There is more than one page, so switch to a scan. Some stores sort the whole group for every page of
        // `list_pending`, whereas a scan reads the group only once.
        let mut scan = self.scan(&PendingFilter::new().since(start));
        while let Some(pending) = scan.next().await? {
            visit(&pending);
        }
        Ok(())
    }
}
