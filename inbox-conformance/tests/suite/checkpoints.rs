//! The implementation of [`Checkpoints`] for [`Store`], with one deliberate mistake.

use std::time::{Duration, SystemTime};

use inbox_conformance::async_trait;
use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Key, MessageId, Result, Upkeep};

use crate::store::{Mistake, Store};

impl Store {
    /// Writes the row, whichever text it has.
    async fn overwrite(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let read = self.memory.read_checkpoints(group, swap.name).await?;
        self.memory
            .swap_checkpoint(group, read.swap(swap.name, swap.new))
            .await?;
        Ok(true)
    }
}

#[async_trait]
impl Checkpoints for Store {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let prefix = if self.mistake == Mistake::ReadIgnoresPrefix {
            ""
        } else {
            prefix
        };
        let mut read = self.memory.read_checkpoints(&self.group(group)?, prefix).await?;
        match self.mistake {
            Mistake::TextIsTruncated => read.rows.values_mut().for_each(|text| text.truncate(4_000)),
            Mistake::RowsHaveConsumersTime => read.now = SystemTime::now(),
            _ => {}
        }
        Ok(read)
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let group = &self.group(group)?;
        let read = self.memory.read_checkpoints(group, swap.name).await?;
        let current = read.swap(swap.name, swap.new);
        match self.mistake {
            Mistake::SwapIgnoresText => self.overwrite(group, swap).await,
            Mistake::SwapIgnoresTimeline if current.expected == swap.expected => self.overwrite(group, swap).await,
            Mistake::SwapLooksFirst if current == swap => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                self.overwrite(group, swap).await
            }
            _ => self.memory.swap_checkpoint(group, swap).await,
        }
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let key = Key::new(self.group(key.group())?, key.id());
        let record = self.memory.find(&key).await?;
        let has_fingerprint = record.as_ref().is_some_and(|record| record.fingerprint.is_some());
        if has_fingerprint && self.mistake == Mistake::RedateSkipsFingerprints {
            return Ok(None);
        }
        let current = record.and_then(|record| record.processed_at);
        let compared = current.filter(|_| self.mistake == Mistake::RedateIgnoresTime);
        self.memory.redate_record(&key, compared.unwrap_or(expected), new).await
    }

    async fn may_have_records(&self, _: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let most = if self.mistake == Mistake::LookUpStopsEarly {
            100
        } else {
            usize::MAX
        };
        Ok(ids.iter().copied().take(most).collect())
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let group = &self.group(group)?;
        match self.mistake {
            Mistake::WaitingCountsAsProcessed => Ok(self.memory.count_records(group).await?.total > 0),
            Mistake::FindsNothingProcessed => Ok(false),
            _ => self.memory.has_processed_messages(group).await,
        }
    }
}
