//! Implements `Pending::bring_forward`, which makes postponed messages due immediately.

use std::time::SystemTime;

use inbox_core::{ConsumerGroup, MessageId, PendingMessage, PendingState, Result};

use crate::format::{Index, Keys, MICROSECOND, Part, Queue, id_in};
use crate::tx::{UnitOfWork, for_each_chunked};
use crate::{Entry, KeyValue, KeyValueInbox};

const PAGE: usize = 256;

/// Messages updated per transaction. We keep this small because a database may limit the size of a transaction without
/// telling us: older `KeyValue` implementations have no `transaction_limit` method.
const PER_TRANSACTION: usize = 16;

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn make_due(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        let from = from.max(self.clock(None).await?.now + MICROSECOND);
        let is_postponed = |pending: &PendingMessage| {
            pending.state == PendingState::Waiting && pending.error == reason && pending.available_at >= Some(from)
        };
        let found = self
            .find_due_later(Keys(group), from, is_postponed, limit as usize)
            .await?;
        let mut times = Vec::new();
        for ids in found.chunks(PER_TRANSACTION) {
            let changed = for_each_chunked!(self, group, ids, |work, &id| work.make_due(id, is_postponed).await?)?;
            times.extend(changed.into_iter().flatten());
        }
        Ok(times)
    }

    async fn find_due_later(
        &self,
        keys: Keys<'_>,
        from: SystemTime,
        predicate: impl Fn(&PendingMessage) -> bool,
        limit: usize,
    ) -> Result<Vec<MessageId>> {
        let mut found = Vec::new();
        let mut pages = self.pages(keys.since(Index::Due, from), PAGE);
        while let Some(page) = pages.next().await? {
            for entry in page {
                if found.len() == limit {
                    return Ok(found);
                }
                let pending = self.message_of(keys, &entry).await?.filter(&predicate);
                // Several index entries can point to the same ordering key's queue. Each of them yields that queue's
                // first message, so deduplicate the ids.
                let id = pending
                    .map(|pending| pending.message.id)
                    .filter(|id| !found.contains(id));
                found.extend(id);
            }
        }
        Ok(found)
    }

    /// Loads the message that an [`Index::Due`] entry refers to. If the entry is a hint (a reminder to check an
    /// ordering key's queue), loads the first message in that queue.
    async fn message_of(&self, keys: Keys<'_>, (key, value): &Entry) -> Result<Option<PendingMessage>> {
        let id = match Queue::try_from(&value[..]) {
            Ok(queue) => match self.pages(keys.queue(&queue), 1).first().await?.pop() {
                Some((first, _)) => id_in(&first)?,
                None => return Ok(None),
            },
            Err(_) => id_in(key)?,
        };
        self.peek_pending(keys, id, Part::Row).await
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    /// Makes a message due now and returns its previous due time. Returns `None`, and changes nothing, if the message
    /// is missing, is locked by another transaction, or fails `predicate`.
    async fn make_due(
        &mut self,
        id: MessageId,
        predicate: impl Fn(&PendingMessage) -> bool,
    ) -> Result<Option<SystemTime>> {
        let Some(old) = self.try_lock_row(id).await?.filter(|row| predicate(&row.pending)) else {
            return Ok(None);
        };
        let mut new = old.clone();
        new.pending.available_at = Some(self.now);
        self.put_row(id, Some(&old), Some(&new));
        Ok(old.pending.available_at)
    }
}
