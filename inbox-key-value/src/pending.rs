//! The implementation of [`Pending`].

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Dead, Leased, Running, Waiting};
use inbox_core::store::Due;
use inbox_core::store::internal::only;
use inbox_core::{
    Acquired, ConsumerGroup, InFlight, Key, KeyQueue, Lease, Message, MessageId, Pending, PendingChange, PendingCounts,
    PendingMessage, PendingState, Result, Revision, Take, async_trait,
};

use crate::format::{self, Keys, Part, Row, queue_of};
use crate::rows::{is_due, time_after};
use crate::tx::{UnitOfWork, for_each_chunked, in_own_tx};
use crate::{KeyValue, KeyValueInbox, KeyValueTx};

/// The ways in which a lease can end while its message stays pending.
#[derive(Clone, Copy)]
enum LeaseEnd<'e> {
    Retry(&'e str, Duration),
    DeadLetter {
        error: &'e str,
        blocks_key: bool,
    },
    /// Delays the message without counting the attempt. If the reason is `None`, the message keeps its last error.
    Postpone(Option<&'e str>, Duration),
}

fn tokens(leases: &[Lease]) -> Vec<(MessageId, i64)> {
    leases.iter().map(|lease| (lease.id, lease.token)).collect()
}

impl<K: KeyValue> KeyValueInbox<K> {
    async fn lease(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        // Check for a live lease without locking first. Locking the row would block until the lease holder's handler
        // finishes.
        let (now, keys) = (self.clock(None).await?.now, Keys(key.group()));
        match self.peek_pending(keys, key.id(), Part::Renewal).await? {
            Some(held) if held.state == Leased && !is_due(&held, now) => {
                let remaining = held.available_at.and_then(|end| end.duration_since(now).ok());
                Ok(Acquired::InFlight(
                    InFlight::new().retry_after(remaining.unwrap_or_default()),
                ))
            }
            _ => in_own_tx!(self, key.group(), |work| work.acquire(key.id(), lease).await?),
        }
    }

    async fn keys_with_a_queue(
        &self,
        tx: &mut KeyValueTx<K::Tx>,
        group: &ConsumerGroup,
        keys: &[String],
    ) -> Result<Vec<String>> {
        let mut blocked = Vec::new();
        for key in keys {
            let queue = Keys(group).queue(&queue_of(key));
            let mut is_blocked = tx.queued.range(queue.clone()).any(|(_, is_queued)| *is_queued);
            let mut pages = self.pages(queue, 2);
            while !is_blocked {
                let Some(page) = pages.next().await? else { break };
                is_blocked = page.iter().any(|(entry_key, _)| !tx.queued.contains_key(entry_key));
            }
            blocked.extend(is_blocked.then(|| key.clone()));
        }
        Ok(blocked)
    }

    async fn settle_all(
        &self,
        tx: &mut KeyValueTx<K::Tx>,
        group: &ConsumerGroup,
        leases: &[(MessageId, i64)],
    ) -> Result<Vec<Option<PendingState>>> {
        let (mut work, mut states) = (UnitOfWork::begin(self, tx, group).await?, Vec::new());
        for &(id, token) in leases {
            states.push(work.settle(id, token).await?);
        }
        work.finish().await?;
        let settled = leases
            .iter()
            .zip(&states)
            .filter_map(|(lease, state)| state.and(Some(*lease)));
        self.renewals().note_settled(settled, &tx.liveness);
        Ok(states)
    }

    async fn end_all(
        &self,
        group: &ConsumerGroup,
        leases: &[(MessageId, i64)],
        end: LeaseEnd<'_>,
    ) -> Result<Vec<bool>> {
        for_each_chunked!(self, group, leases, |work, &(id, token)| work
            .end(id, token, end)
            .await?)
    }

    async fn end(&self, key: &Key, token: i64, end: LeaseEnd<'_>) -> Result<bool> {
        only(self.end_all(key.group(), &[(key.id(), token)], end).await?)
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    async fn end(&mut self, id: MessageId, token: i64, end: LeaseEnd<'_>) -> Result<bool> {
        let Some(old) = self.lock_row(id).await?.filter(|row| row.is_held_with(token)) else {
            return Ok(false);
        };
        let mut new = old.clone();
        let pending = &mut new.pending;
        pending.message.token = self.next_token(&old);
        if pending.state == Running {
            pending.state = Waiting;
        }
        let (error, delay) = match end {
            LeaseEnd::Retry(error, delay) => (Some(error), Some(delay)),
            LeaseEnd::DeadLetter { error, blocks_key } => {
                (pending.state, pending.blocks_key) = (Dead, blocks_key && pending.ordering_key.is_some());
                (Some(error), None)
            }
            LeaseEnd::Postpone(reason, delay) => {
                pending.message.attempt = pending.message.attempt.saturating_sub(1);
                (reason, Some(delay))
            }
        };
        pending.error = error.unwrap_or(&old.pending.error).into();
        pending.available_at = delay.map(|delay| time_after(self.now, delay)).transpose()?;
        self.put_row(id, Some(&old), Some(&new));
        Ok(true)
    }

    async fn settle(&mut self, id: MessageId, token: i64) -> Result<Option<PendingState>> {
        let Some(row) = self.lock_row(id).await?.filter(|row| row.is_held_with(token)) else {
            return Ok(None);
        };
        self.put_row(id, Some(&row), None);
        if row.pending.state == Running {
            self.tx.settled.push(row.pending.key());
        }
        Ok(Some(row.pending.state))
    }

    async fn acquire(&mut self, id: MessageId, duration: Duration) -> Result<Acquired> {
        let old = self.lock_row(id).await?;
        if let Some(record) = self.lock_record(id).await? {
            return Ok(Acquired::Duplicate(record.processed()));
        }
        let row = match &old {
            Some(old) if self.has_expired(old).await? => old.clone(),
            Some(_) => return Ok(Acquired::InFlight(InFlight::new())),
            None => {
                let mut pending = PendingMessage::new(self.keys.0.clone(), Message::new(id, []), Leased);
                pending.created_at = self.now;
                Row {
                    pending,
                    payload_bytes: 0,
                }
            }
        };
        let new = self.with_new_lease(&row, duration)?;
        self.put_row(id, old.as_ref(), Some(&new));
        Ok(Acquired::Leased(new.pending.message.lease()))
    }

    /// Locks a message and returns its row before and after an operator's `change`, without writing it. Returns `None`
    /// if the message no longer matches the revision that the operator saw.
    async fn prepare_change(&mut self, seen: Revision, change: PendingChange) -> Result<Option<(Row, Row)>> {
        let Some(old) = self
            .lock_row_if(seen.id, |pending| seen.matches(pending.state, pending.message.token))
            .await?
        else {
            return Ok(None);
        };
        let mut new = old.clone();
        (new.pending.state, new.pending.blocks_key) = (change.result(), false);
        new.pending.available_at = (change != PendingChange::Restore).then_some(self.now);
        if change == PendingChange::Retry {
            new.pending.message.attempt = 0;
        }
        Ok(Some((old, new)))
    }

    async fn change(&mut self, seen: Revision, change: PendingChange) -> Result<bool> {
        let Some((old, new)) = self.prepare_change(seen, change).await? else {
            return Ok(false);
        };
        self.put_row(seen.id, Some(&old), Some(&new));
        Ok(true)
    }

    async fn repair(&mut self, repaired: &PendingMessage) -> Result<bool> {
        let (mut seen, message) = (Revision::from(repaired), &repaired.message);
        seen.token = Some(message.token);
        let Some((old, mut new)) = self.prepare_change(seen, PendingChange::Retry).await? else {
            return Ok(false);
        };
        (new.pending.message.token, new.payload_bytes) = (self.next_token(&old), message.payload.len());
        self.put_row(message.id, Some(&old), Some(&new));
        self.write(
            self.keys.part(message.id, Part::Content),
            Some(format::content(message)),
        );
        Ok(true)
    }

    async fn replace(&mut self, id: MessageId, new: Option<(&PendingMessage, Due)>) -> Result<Option<PendingMessage>> {
        let old = self.lock_row(id).await?;
        let mut previous = old.clone().map(|old| old.pending).filter(|old| old.state != Leased);
        if let Some(previous) = &mut previous {
            self.add_content(&mut previous.message).await?;
        }
        match new {
            Some((message, due)) => self.put_message(old.as_ref(), message, self.now, due.delay(self.now))?,
            None if previous.is_some() => self.put_row(id, old.as_ref(), None),
            None => {}
        }
        Ok(previous)
    }
}

#[async_trait]
impl<K: KeyValue> Pending for KeyValueInbox<K> {
    async fn park_batch(&self, tx: &mut Self::Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let Some((first, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        let (mut work, mut results) = (UnitOfWork::begin(self, tx, &first.group).await?, Vec::new());
        for &(message, delay) in messages {
            results.push(work.park(message, delay).await?);
        }
        work.finish().await.map(|_| results)
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        self.take_due(group, take).await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.lease(key, lease).await
    }

    async fn settle_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        self.settle_all(tx, group, &tokens(leases)).await
    }

    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        self.renew_all(group, &tokens(leases), duration).await
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let blocks_key = false;
        let end = retry_after.map_or(LeaseEnd::DeadLetter { error, blocks_key }, |delay| {
            LeaseEnd::Retry(error, delay)
        });
        self.end(key, token, end).await
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        self.end(
            key,
            token,
            LeaseEnd::DeadLetter {
                error,
                blocks_key: true,
            },
        )
        .await
    }

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        self.end_all(group, &tokens(leases), LeaseEnd::Postpone(None, Duration::ZERO))
            .await
    }

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        self.end_all(group, &tokens(leases), LeaseEnd::Postpone(Some(reason), delay))
            .await
    }

    async fn blocked_keys(&self, tx: &mut Self::Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.keys_with_a_queue(tx, group, keys).await
    }

    async fn replace(
        &self,
        tx: &mut Self::Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let mut work = UnitOfWork::begin(self, tx, key.group()).await?;
        let previous = work.replace(key.id(), new).await?;
        work.finish().await.map(|_| previous)
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        for_each_chunked!(self, group, messages, |work, &seen| work.change(seen, change).await?)
    }

    async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        self.make_due(group, reason, from, limit).await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        in_own_tx!(self, &repaired.group, |work| work.repair(repaired).await?)
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.peek_pending(Keys(key.group()), key.id(), Part::Content).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        self.list(Keys(group), state, after, limit as usize).await
    }

    async fn visit_pending(
        &self,
        group: &ConsumerGroup,
        since: SystemTime,
        visit: &mut (dyn for<'m> FnMut(&'m PendingMessage) + Send),
    ) -> Result<()> {
        self.visit_since(Keys(group), since, visit).await
    }

    async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        self.longest_queues(Keys(group), ordering_key, limit as usize).await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.pending_counts(Keys(group)).await
    }
}
