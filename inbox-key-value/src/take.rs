//! Dequeuing (`Pending::take_batch`): selects due messages and leases them.
//!
//! Index scans only propose candidates. We check each candidate again under its row lock. A candidate is either a
//! message without an ordering key, or [an ordering key's queue](crate::hints).

use std::collections::{HashMap, VecDeque};

use inbox_core::PendingState::Running;
use inbox_core::store::internal::fitting;
use inbox_core::{ConsumerGroup, LaneQuota, PendingMessage, Result, Take, Taken};

use crate::format::{Index, Keys, MICROSECOND, PLACEHOLDER, Queue, Row, id_in};
use crate::hints::{Inspection, LeaseBatch};
use crate::limit::{KEYS_PER_MESSAGE, is_too_large};
use crate::pages::{MAX_PAGE_SIZE, Pages};
use crate::renew::ActiveRenewals;
use crate::tx::{UnitOfWork, in_own_tx};
use crate::{Entry, KeyValue, KeyValueInbox};

/// The additional keys needed to lease a message whose row is already locked: its content, three index entries, a
/// previous renewal with its index entry, and a hint for the next message.
const KEYS_PER_LEASE: usize = 7;

/// How many more entries we scan than we want to lease, because not every entry yields a message. For example, several
/// hints can point to the same queue.
const SPARE_ENTRIES: usize = 32;

/// The index entries of one lane, or of the expired leases, that a dequeue has scanned but not examined.
struct Candidates<'c, K> {
    /// `None` for the expired leases.
    lane: Option<&'c str>,
    quota: u32,
    entries: Vec<Entry>,
    /// The rest of the index, if it may have more entries.
    more: Option<Pages<'c, K>>,
}

impl<K: KeyValue> Candidates<'_, K> {
    async fn read_more(&mut self) -> Result<()> {
        if let Some(mut pages) = self.more.take() {
            self.entries = pages.next().await?.unwrap_or_default();
            self.more = Some(pages).filter(Pages::has_more);
        }
        Ok(())
    }

    /// Returns how many messages these entries yield unless another call interferes. A hint may yield none.
    fn certain(&self) -> usize {
        let messages = self.entries.iter().filter(|(_, value)| value == PLACEHOLDER);
        messages.take(self.quota as usize).count()
    }
}

/// The limits of one dequeue transaction, and what is left of them.
#[derive(Clone, Copy)]
struct Budget {
    messages: u32,
    /// How many messages the current lane may still yield.
    quota: u32,
    bytes: usize,
    /// How many index entries the transaction may examine.
    entries: usize,
}

impl Budget {
    const fn has_capacity(&self) -> bool {
        self.messages > 0 && self.quota > 0 && self.bytes > 0
    }

    const fn consume(&mut self, row: &Row) {
        (self.messages, self.quota) = (self.messages - 1, self.quota - 1);
        self.bytes = self.bytes.saturating_sub(row.payload_bytes);
    }
}

/// Which of a queue's scanned hints a dequeue must keep.
#[derive(Clone, Copy)]
enum Keep {
    None,
    One,
    All,
}

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn take_due(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        let (keys, end) = (Keys(group), self.clock(None).await?.now + MICROSECOND);
        let expired = self.pages(keys.before(Index::Running, end), MAX_PAGE_SIZE);
        let mut expired = expired.all().await?;
        let (renewals, has_named_lanes) = self.renewals_and_lanes(keys, end, expired.len()).await?;
        expired.retain(|(key, _)| !renewals.covers(key));

        let mut budget = Budget {
            messages: u32::try_from(fitting(self, take.limit as usize)).unwrap_or(take.limit),
            quota: u32::MAX,
            bytes: take.bytes,
            entries: usize::MAX,
        };
        let is_open = |lane: &&LaneQuota| lane.quota > 0 && (has_named_lanes || lane.lane.is_empty());
        let mut unread = take.lanes.iter().filter(is_open).collect::<Vec<_>>().into_iter();
        let mut scanned = VecDeque::from([Candidates {
            lane: None,
            quota: u32::MAX,
            entries: expired,
            more: None,
        }]);
        let mut messages = Vec::new();
        // Run transactions until one leases a message, or all candidates have been examined.
        while messages.is_empty() && budget.has_capacity() {
            let mut certain: usize = scanned.iter().map(Candidates::certain).sum();
            while certain < budget.messages as usize {
                let Some(LaneQuota { lane, quota }) = unread.next() else {
                    break;
                };
                let size = (budget.messages.min(*quota) as usize).saturating_add(SPARE_ENTRIES);
                let mut candidates = Candidates {
                    lane: Some(lane),
                    quota: *quota,
                    entries: Vec::new(),
                    more: Some(self.pages(keys.due_before(lane, end), size)),
                };
                candidates.read_more().await?;
                certain += candidates.certain();
                scanned.push_back(candidates);
            }
            scanned.retain(|candidates| !candidates.entries.is_empty());
            if scanned.is_empty() {
                break;
            }
            let entries = scanned.iter().map(|candidates| candidates.entries.len()).sum();
            let entries = budget.entries.min(entries);
            match in_own_tx!(self, group, |work| work.take(&scanned, &renewals, take, budget).await?) {
                Ok((taken, examined)) if taken.is_empty() => discard(&mut scanned, examined).await?,
                Err(error) if is_too_large(&error) && (entries > 1 || budget.messages > 1) => {
                    (budget.entries, budget.messages) = (entries.div_ceil(2), budget.messages.div_ceil(2));
                }
                taken => (messages, _) = taken?,
            }
        }
        Ok(Taken {
            messages,
            has_named_lanes,
        })
    }
}

/// Drops the first `examined` entries, and scans the next page of a lane that has none left.
async fn discard<K: KeyValue>(scanned: &mut VecDeque<Candidates<'_, K>>, mut examined: usize) -> Result<()> {
    for candidates in scanned {
        let count = examined.min(candidates.entries.len());
        candidates.entries.drain(..count);
        examined -= count;
        if candidates.entries.is_empty() {
            candidates.read_more().await?;
        }
    }
    Ok(())
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    /// Returns the leased messages, and how many entries the transaction examined before it stopped, for example at the
    /// transaction size limit.
    async fn take(
        &mut self,
        scanned: &VecDeque<Candidates<'_, K>>,
        renewals: &ActiveRenewals,
        take: &Take,
        mut budget: Budget,
    ) -> Result<(Vec<PendingMessage>, usize)> {
        let (mut taken, mut examined) = (Vec::new(), 0);
        for candidates in scanned {
            let (lane, entries) = (candidates.lane, &candidates.entries);
            budget.quota = candidates.quota;
            let (batches, mut hints, count) = self.choose(candidates, take, &mut budget).await?;
            examined += count;
            for mut batch in batches {
                self.add_followers(&mut batch, lane, &mut budget, take).await?;
                hints.extend(batch.queue.map(|queue| (queue, Keep::None)));
                taken.extend(self.lease(&batch, renewals, take).await?);
            }
            for (key, value) in entries.iter().filter(|_| lane.is_some()) {
                match hints.get_mut(&value[..]) {
                    Some(Keep::None) => self.delete_hint(key),
                    Some(keep @ Keep::One) => *keep = Keep::None,
                    Some(Keep::All) | None => {}
                }
            }
            // A later lane must not go before the messages that this one may still have.
            if budget.quota > 0 && (count < entries.len() || candidates.more.is_some()) {
                break;
            }
        }
        Ok((taken, examined))
    }

    /// Locks the first message of each batch. Also returns the inspected queues, and the number of examined entries.
    async fn choose(
        &mut self,
        candidates: &Candidates<'_, K>,
        take: &Take,
        budget: &mut Budget,
    ) -> Result<(Vec<LeaseBatch>, HashMap<Queue, Keep>, usize)> {
        let (mut batches, mut hints, mut examined) = (Vec::new(), HashMap::new(), 0);
        let depth = take.per_key.min(budget.messages).min(budget.quota);
        for (key, value) in candidates.entries.iter().take(budget.entries) {
            let reserved = batches.len() * KEYS_PER_LEASE + hints.len();
            if !budget.has_capacity() || !self.tx.size.has_room_for(reserved + KEYS_PER_MESSAGE) {
                break;
            }
            examined += 1;
            let found = match Queue::try_from(&value[..]) {
                Ok(queue) if hints.contains_key(&queue) => continue,
                Ok(queue) => {
                    let found = self.inspect_queue(queue, candidates.lane, depth).await?;
                    let keep = match found {
                        Inspection::Nothing => Keep::None,
                        Inspection::RunsElsewhere => Keep::One,
                        Inspection::Due(_) | Inspection::Locked => Keep::All,
                    };
                    hints.insert(queue, keep);
                    found
                }
                Err(_) => self.inspect_message(id_in(key)?, candidates.lane).await?,
            };
            if let Inspection::Due(batch) = found {
                budget.consume(&batch.rows[0]);
                batches.push(*batch);
            }
        }
        budget.entries -= examined;
        Ok((batches, hints, examined))
    }

    async fn add_followers(
        &mut self,
        batch: &mut LeaseBatch,
        lane: Option<&str>,
        budget: &mut Budget,
        take: &Take,
    ) -> Result<()> {
        // If we leased the last entry that we have read, we would not know the lane of the message behind it.
        let depth = take.per_key.min(u32::try_from(MAX_PAGE_SIZE - 1).unwrap_or(u32::MAX));
        while batch.rows.len() < depth as usize && budget.has_capacity() {
            let Some((id, _)) = batch.next.front() else { break };
            let row = self.lock_due(*id, batch.queue, lane).await?;
            let Some(row) = row.filter(|row| row.pending.lane == batch.rows[0].pending.lane) else {
                break;
            };
            budget.consume(&row);
            batch.rows.push(row);
            batch.next.pop_front();
        }
        Ok(())
    }

    /// Leases the batch's messages. Also changes the fencing tokens of the queue's other expired leases, so that their
    /// old holder can no longer use them.
    ///
    /// Each returned message has its new lease, but the `state` that it had before. This lets the caller tell a waiting
    /// message from one whose consumer was interrupted.
    async fn lease(
        &mut self,
        batch: &LeaseBatch,
        renewals: &ActiveRenewals,
        take: &Take,
    ) -> Result<Vec<PendingMessage>> {
        for old in batch
            .expired
            .iter()
            .filter(|old| batch.rows.iter().all(|row| row.id() != old.id()))
        {
            let mut new = old.clone();
            new.pending.message.token = self.next_token(old);
            self.put_row(old.id(), Some(old), Some(&new));
        }
        if let Some(queue) = &batch.queue {
            let holders = batch.rows.iter().flat_map(|row| *row.id().as_bytes()).collect();
            self.write(self.keys.holders(queue), Some(holders));
            if let Some((_, lane)) = batch
                .next
                .front()
                .filter(|(_, lane)| *lane != batch.rows[0].pending.lane)
            {
                self.hint(queue, lane, self.now);
            }
        }
        let mut taken = Vec::new();
        for old in &batch.rows {
            if renewals.stored.contains(&old.id()) {
                self.delete_renewal(old.id()).await?;
            }
            let mut new = self.with_new_lease(old, take.lease)?;
            let mut pending = new.pending.clone();
            new.pending.state = Running;
            self.put_row(old.id(), Some(old), Some(&new));
            self.add_content(&mut pending.message).await?;
            taken.push(pending);
        }
        Ok(taken)
    }
}
