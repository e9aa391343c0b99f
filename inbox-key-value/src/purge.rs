//! Deletes old records, and what is left of discarded messages, leases and renewals.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Discarded, Leased};
use inbox_core::store::PurgeCursor;
use inbox_core::store::internal::purge_in_steps;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Purge, Purged, Result};

use crate::format::{self, Index, Keys, Part, id_in, time_in_entry};
use crate::tx::{Work, alone};
use crate::{Entry, KeyValue, KeyValueInbox};

const PAGE: usize = 256;

/// Returns whether the message was discarded before `cutoff`, or its lease ended before it.
fn has_ended(pending: &PendingMessage, cutoff: SystemTime) -> bool {
    matches!(pending.state, Discarded | Leased) && pending.available_at < Some(cutoff)
}

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        let Some(cutoff) = purge.cutoff(self.clock(None).await?.now) else {
            return Ok(Purged::default());
        };
        let step = purge.step.get() as usize;
        purge_in_steps(self, purge, |group, cursor| async move {
            self.purge_page(&group, cutoff, step, cursor).await
        })
        .await
    }

    async fn purge_page(
        &self,
        group: &ConsumerGroup,
        cutoff: SystemTime,
        step: usize,
        cursor: Option<PurgeCursor>,
    ) -> Result<Purged> {
        let (keys, mut range) = (Keys(group), Keys(group).before(Index::Age, cutoff));
        if let Some(PurgeCursor { time, position }) = cursor {
            let id = MessageId::from_uuid(Uuid::from_u128(position))?;
            range.start = format::after(&keys.entry(Index::Age, format::time_of(time)?, id));
        } else {
            for index in [Index::Ended, Index::Renewed] {
                let mut pages = self.pages(keys.before(index, cutoff), PAGE);
                while let Some(page) = pages.next().await? {
                    alone!(self, group, |work| work.delete_ended(index, &page, cutoff).await?)?;
                }
            }
        }
        let page = self.pages(range, step).first().await?;
        let Some((last, _)) = page.last() else {
            return Ok(Purged::default());
        };
        let cursor = PurgeCursor {
            time: format::micros(time_in_entry(last)?),
            position: id_in(last)?.as_uuid().as_u128(),
        };
        let removed = alone!(self, group, |work| work.delete_records(&page, cutoff).await?)?;
        Ok(Purged::new(removed, true).continued_at(cursor))
    }

    pub(crate) async fn count_purgeable(&self, keys: Keys<'_>, older_than: Duration) -> Result<u64> {
        let Some(cutoff) = Purge::older_than(older_than).cutoff(self.clock(None).await?.now) else {
            return Ok(0);
        };
        let (mut count, mut pages) = (0, self.pages(keys.before(Index::Age, cutoff), PAGE));
        while let Some(page) = pages.next().await? {
            for (key, _) in page {
                let pending = self.peek_pending(keys, id_in(&key)?, Part::Renewal).await?;
                count += u64::from(pending.is_none_or(|pending| has_ended(&pending, cutoff)));
            }
        }
        Ok(count)
    }
}

impl<K: KeyValue> Work<'_, K> {
    async fn delete_ended(&mut self, index: Index, page: &[Entry], cutoff: SystemTime) -> Result<()> {
        for (key, _) in page {
            let id = id_in(key)?;
            if index == Index::Renewed {
                if self
                    .lock_renewal(id)
                    .await?
                    .is_some_and(|renewal| renewal.until < cutoff)
                {
                    self.write(self.keys.part(id, Part::Renewal), None);
                }
                self.write(key.clone(), None);
            } else if let Some(row) = self.lock_free_row(id).await? {
                if has_ended(&row.pending, cutoff) && self.has_expired(&row).await? {
                    self.put_row(id, Some(&row), None);
                }
            }
        }
        Ok(())
    }

    async fn delete_records(&mut self, page: &[Entry], cutoff: SystemTime) -> Result<u64> {
        let mut removed = 0;
        for (key, _) in page {
            let id = id_in(key)?;
            if self.is_pending(id).await? {
                continue;
            }
            if let Some(record) = self.lock_record(id).await?.filter(|record| record.at < cutoff) {
                self.put_record(id, Some(record), None);
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// After `false`, nobody can park the message before this transaction ends.
    async fn is_pending(&mut self, id: MessageId) -> Result<bool> {
        Ok(self.store.peek(self.keys.part(id, Part::Row)).await?.is_some() || self.lock_row(id).await?.is_some())
    }

    pub(crate) async fn forget(&mut self, id: MessageId) -> Result<bool> {
        if let Some(row) = self.lock_row_if(id, |pending| pending.state == Discarded).await? {
            self.put_row(id, Some(&row), None);
        } else if self.is_pending(id).await? {
            return Ok(false);
        }
        let record = self.lock_record(id).await?;
        self.put_record(id, record, None);
        Ok(record.is_some())
    }
}
