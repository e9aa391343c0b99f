//! The implementation of [`Checkpoints`].

use std::time::SystemTime;

use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Key, MessageId, Result, async_trait};

use crate::format::{self, Keys, StoredRecord, text, unwrapped, wrapped};
use crate::tx::in_own_tx;
use crate::{KeyValue, KeyValueInbox};

#[async_trait]
impl<K: KeyValue> Checkpoints for KeyValueInbox<K> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        // `clock.timeline` changes when the database may have lost commits, as in a failover. The caller passes it back
        // when it updates a checkpoint, and the update fails if the timeline has changed. We read it before the rows,
        // so that a failover between the two reads also fails that update.
        let (clock, keys, mut rows) = (self.clock(None).await?, Keys(group), Vec::new());
        for (key, value) in self
            .pages(format::with_prefix(keys.checkpoint(prefix)), 10_000)
            .all()
            .await?
        {
            let name = key.strip_prefix(&keys.checkpoint("")[..]).ok_or_else(format::corrupt)?;
            rows.push((text(name)?.into(), text(unwrapped(&value)?)?.into()));
        }
        Ok(CheckpointRows::new(rows, clock.now, clock.timeline))
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let value = |text: Option<&str>| text.map(|text| wrapped(text.as_bytes()));
        in_own_tx!(self, group, |work| {
            let key = work.keys.checkpoint(swap.name);
            let is_expected = work.timeline == swap.timeline && work.lock(key.clone()).await? == value(swap.expected);
            if is_expected {
                work.write(key, value(swap.new));
            }
            is_expected
        })
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        in_own_tx!(self, key.group(), |work| {
            let old = work.lock_record(key.id()).await?.filter(|old| old.at == expected);
            old.map(|old| {
                work.put_record(key.id(), Some(old), Some(StoredRecord { at: new, ..old }));
                new
            })
        })
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let mut found = Vec::new();
        for &id in ids {
            found.extend(self.peek(Keys(group).record(id)).await?.map(|_| id));
        }
        Ok(found)
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        Ok(self.oldest_processed(Keys(group)).await?.is_some())
    }
}
