//! Purges old records, discarded messages, and expired leases and renewals.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Discarded, Leased};
use inbox_core::for_consumers::timers::Slot;
use inbox_core::store::PurgeCursor;
use inbox_core::store::internal::purge_in_steps;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Purge, Purged, Result};

use crate::format::{self, Index, Keys, Part, id_in, ids_in, state_in, time_in_entry};
use crate::pages::MAX_PAGE_SIZE;
use crate::tx::{UnitOfWork, for_each_chunked};
use crate::{KeyValue, KeyValueInbox};

const PAGE: usize = 256;

/// Returns whether the message was discarded before `cutoff`, or is in the `Leased` state with a lease that expired
/// before `cutoff`.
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
            self.purge_index(group, Index::Ended, cutoff).await?;
            self.purge_index(group, Index::Renewed, cutoff).await?;
            // A group's timers are stored in a separate, internal consumer group. That internal group has no
            // deduplication records, so no purge runs for it. We delete its expired lease renewals here instead.
            if let Ok(slots) = Slot::group(group) {
                self.purge_index(&slots, Index::Renewed, cutoff).await?;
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
        let ids: Vec<MessageId> = ids_in(&self.likely_processed(keys, page).await?)?;
        let deleted = for_each_chunked!(self, group, ids, |work, &id| work.delete_record(id, cutoff).await?)?;
        let removed = deleted.into_iter().map(u64::from).sum();
        Ok(Purged::new(removed, true).continued_at(cursor))
    }

    async fn purge_index(&self, group: &ConsumerGroup, index: Index, cutoff: SystemTime) -> Result<()> {
        let mut pages = self.pages(Keys(group).before(index, cutoff), PAGE);
        while let Some(page) = pages.next().await? {
            for_each_chunked!(self, group, page, |work, (key, _)| work
                .delete_ended(index, key, cutoff)
                .await?)?;
        }
        Ok(())
    }

    pub(crate) async fn count_purgeable(&self, keys: Keys<'_>, older_than: Duration) -> Result<u64> {
        let Some(cutoff) = Purge::older_than(older_than).cutoff(self.clock(None).await?.now) else {
            return Ok(0);
        };
        let ended = self
            .pages(keys.before(Index::Ended, cutoff), MAX_PAGE_SIZE)
            .all()
            .await?;
        let ended: HashSet<MessageId> = ids_in(&ended)?;
        let (mut states, mut pages) = (HashMap::new(), self.pages(keys.index(Index::List), MAX_PAGE_SIZE));
        while let Some(page) = pages.next().await? {
            for (key, value) in page {
                states.insert(id_in(&key)?, state_in(&value)?);
            }
        }
        let (mut count, mut pages) = (0, self.pages(keys.before(Index::Age, cutoff), MAX_PAGE_SIZE));
        while let Some(page) = pages.next().await? {
            for id in ids_in::<Vec<_>>(&page)? {
                let is_purgeable = match states.get(&id) {
                    None => true,
                    // The set `ended` is based on original lease expiries, but this lease may have been renewed. Read
                    // the message to get the real expiry. The extra read is rare, because a message in the `Leased`
                    // state usually has no deduplication record yet.
                    Some(Leased) => {
                        let pending = self.peek_pending(keys, id, Part::Renewal).await?;
                        pending.is_none_or(|pending| has_ended(&pending, cutoff))
                    }
                    Some(_) => ended.contains(&id),
                };
                count += u64::from(is_purgeable);
            }
        }
        Ok(count)
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    async fn delete_ended(&mut self, index: Index, key: &[u8], cutoff: SystemTime) -> Result<()> {
        let id = id_in(key)?;
        if index == Index::Renewed {
            let renewal = self.lock_renewal(id).await?;
            if renewal.is_some_and(|renewal| renewal.until < cutoff) {
                self.write(self.keys.part(id, Part::Renewal), None);
            }
            self.write(key.into(), None);
        } else if let Some(row) = self.try_lock_row(id).await? {
            if has_ended(&row.pending, cutoff) && self.has_expired(&row).await? {
                self.put_row(id, Some(&row), None);
            }
        }
        Ok(())
    }

    async fn delete_record(&mut self, id: MessageId, cutoff: SystemTime) -> Result<bool> {
        if self.is_pending(id).await? {
            return Ok(false);
        }
        let Some(record) = self.lock_record(id).await?.filter(|record| record.at < cutoff) else {
            return Ok(false);
        };
        self.put_record(id, Some(record), None);
        Ok(true)
    }

    /// Returns whether the message is pending. If it is not, its row's key is now locked, so nobody can store the
    /// message as pending until this transaction ends.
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
