//! Dequeuing (`Pending::take_batch`): selects due messages and leases them.
//!
//! Index scans only propose candidates. We check each candidate again under its row lock.
//!
//! Messages with the same ordering key form a queue. If the due index listed all of them, every dequeue would have to
//! skip the ones that are waiting for their turn. The index holds *hints* instead: entries that say "check this queue".
//!
//! - A transaction that changes a queued message writes a new hint. It does not lock the queue.
//! - A dequeue scans the hints, checks their queues, and then deletes only the hints that it scanned. A hint that was
//!   written in the meantime survives, so no change is missed.
//! - Each queue has a *holders* key, which lists the messages that were last leased from the queue. A dequeue locks
//!   this key, so that two dequeues cannot lease from one queue at once.

use std::collections::{HashMap, VecDeque};

use inbox_core::PendingState::Running;
use inbox_core::store::internal::fitting;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Result, Take};

use crate::format::{self, Index, Keys, MICROSECOND, Part, Queue, Row, id_in, ids_in, queue_of};
use crate::limit::{KEYS_PER_MESSAGE, is_too_large};
use crate::pages::MAX_PAGE_SIZE;
use crate::renew::ActiveRenewals;
use crate::rows::is_due;
use crate::tx::{UnitOfWork, in_own_tx};
use crate::{Entry, KeyValue, KeyValueInbox};

/// The additional keys needed to lease a message whose row is already locked: its content, three index entries, and a
/// previous renewal with its index entry.
const KEYS_PER_LEASE: usize = 6;

/// The index entries that a dequeue transaction examines: first expired leases (`running`), then due messages (`due`).
#[derive(Clone, Copy)]
struct Candidates<'c> {
    running: &'c [Entry],
    due: &'c [Entry],
}

impl Candidates<'_> {
    const fn len(self) -> usize {
        self.running.len() + self.due.len()
    }

    fn split_at(self, index: usize) -> (Self, Self) {
        let (running, later_running) = self.running.split_at(index.min(self.running.len()));
        let (due, later_due) = self.due.split_at((index - running.len()).min(self.due.len()));
        (
            Self { running, due },
            Self {
                running: later_running,
                due: later_due,
            },
        )
    }
}

/// The result of one dequeue transaction.
struct TakeResult {
    messages: Vec<PendingMessage>,
    /// How many candidates the transaction examined before it stopped, for example at the transaction size limit.
    examined: usize,
}

/// Messages to lease together: consecutive messages with one ordering key, or a single message without a key.
struct LeaseBatch {
    queue: Option<Queue>,
    /// The locked rows to lease, in queue order. The first is the due message that started the batch.
    rows: Vec<Row>,
    /// The ids of the next messages in the queue, which may still be added to the batch.
    next_ids: VecDeque<MessageId>,
    /// The queue's messages whose leases have expired. Leasing this batch must invalidate their fencing tokens.
    expired: Vec<Row>,
}

/// The result of checking a candidate message or an ordering key's queue for work.
enum Inspection {
    Due(Box<LeaseBatch>),
    /// There is nothing to lease now. A later dequeue finds the message or queue again when a lease expires or another
    /// due-index entry becomes due.
    Nothing,
    /// Another transaction is changing the queue, so we cannot tell whether a message is due. We must keep the queue's
    /// entries in the due index. If that transaction rolls back, they are what makes a later dequeue check the queue.
    Locked,
}

/// The remaining message and byte budget of a [`Take`].
struct Budget {
    messages: u32,
    bytes: usize,
}

impl Budget {
    const fn has_capacity(&self) -> bool {
        self.messages > 0 && self.bytes > 0
    }

    const fn consume(&mut self, row: &Row) {
        (self.messages, self.bytes) = (self.messages - 1, self.bytes.saturating_sub(row.payload_bytes));
    }
}

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn take_due(&self, group: &ConsumerGroup, mut take: Take) -> Result<Vec<PendingMessage>> {
        if take.limit == 0 || take.bytes == 0 {
            return Ok(Vec::new());
        }
        take.limit = u32::try_from(fitting(self, take.limit as usize)).unwrap_or(take.limit);
        let (keys, end) = (Keys(group), self.clock(None).await?.now + MICROSECOND);
        let mut running = self
            .pages(keys.before(Index::Running, end), MAX_PAGE_SIZE)
            .all()
            .await?;
        let renewals = self.active_renewals(keys, end).await?;
        running.retain(|(key, _)| !renewals.covers(key));
        // Scan some extra entries, because not every entry yields a message. For example, several entries in the due
        // index can point to the same ordering key's queue.
        let mut pages = self.pages(keys.before(Index::Due, end), (take.limit as usize).saturating_add(32));
        loop {
            let due = pages.next().await?.unwrap_or_default();
            let candidates = Candidates {
                running: &running,
                due: &due,
            };
            let taken = self.take_among(group, candidates, &renewals, take).await?;
            if !taken.is_empty() || due.is_empty() {
                return Ok(taken);
            }
            running.clear();
        }
    }

    /// Runs dequeue transactions until one leases a message or all candidates have been examined. Halves the batch if a
    /// transaction is too large.
    async fn take_among(
        &self,
        group: &ConsumerGroup,
        mut rest: Candidates<'_>,
        renewals: &ActiveRenewals,
        mut take: Take,
    ) -> Result<Vec<PendingMessage>> {
        let mut max_candidates = rest.len();
        while rest.len() > 0 {
            let (part, _) = rest.split_at(max_candidates);
            match in_own_tx!(self, group, |work| work.take(part, renewals, take).await?) {
                Ok(taken) if taken.messages.is_empty() => (_, rest) = rest.split_at(taken.examined),
                Err(error) if is_too_large(&error) && (max_candidates > 1 || take.limit > 1) => {
                    (max_candidates, take.limit) = (max_candidates.div_ceil(2), take.limit.div_ceil(2));
                }
                taken => return Ok(taken?.messages),
            }
        }
        Ok(Vec::new())
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    async fn take(
        &mut self,
        Candidates { running, due }: Candidates<'_>,
        renewals: &ActiveRenewals,
        take: Take,
    ) -> Result<TakeResult> {
        let (messages, bytes) = (take.limit, take.bytes);
        let (mut budget, mut batches) = (Budget { messages, bytes }, Vec::new());
        // A hint is a due-index entry that asks us to check an ordering key's queue. This map lists the queues that we
        // have checked. `true` means that we are done with the queue and can delete its hints.
        let mut hints_handled: HashMap<Queue, bool> = HashMap::new();
        let mut examined = 0;
        for (key, value) in running.iter().chain(due) {
            let is_wanted = budget.has_capacity() || (examined < running.len() && take.isolates_interrupted);
            let reserved = batches.len() * KEYS_PER_LEASE + hints_handled.len();
            if !is_wanted || !self.tx.size.has_room_for(reserved + KEYS_PER_MESSAGE) {
                break;
            }
            examined += 1;
            let found = match Queue::try_from(&value[..]) {
                Ok(queue) if hints_handled.contains_key(&queue) => continue,
                Ok(queue) => {
                    let found = self.inspect_queue(queue, take).await?;
                    hints_handled.insert(queue, matches!(found, Inspection::Nothing));
                    found
                }
                Err(_) => self.inspect_message(id_in(key)?).await?,
            };
            match found {
                Inspection::Due(batch) if take.isolates_interrupted && batch.rows[0].is_held() => {
                    (batches, budget.messages) = (vec![batch], 0);
                    break;
                }
                // Skip a message that is already selected. It can appear twice if it moved from the running index to
                // the due index between our two scans.
                Inspection::Due(batch)
                    if budget.has_capacity()
                        && batches.iter().all(|other| other.rows[0].id() != batch.rows[0].id()) =>
                {
                    budget.consume(&batch.rows[0]);
                    batches.push(batch);
                }
                _ => {}
            }
        }
        let mut taken = Vec::new();
        for mut batch in batches {
            self.add_followers(&mut batch, &mut budget, take).await?;
            hints_handled.extend(batch.queue.map(|queue| (queue, true)));
            taken.extend(self.lease(&batch, renewals, take).await?);
        }
        for (key, value) in due {
            // Delete the hints (entries that ask us to check a queue) of the queues that we are done with. If the clock
            // has gone backward since the scan, a hint may not be due yet. Keep such a hint, so that the queue is
            // checked again at the hint's time.
            let is_handled = hints_handled.get(&value[..]) == Some(&true) && format::time_in_entry(key)? <= self.now;
            if is_handled && self.tx.size.has_room_for(1) {
                self.write(key.clone(), None);
            }
        }
        Ok(TakeResult {
            messages: taken,
            examined,
        })
    }

    async fn inspect_message(&mut self, id: MessageId) -> Result<Inspection> {
        let row = self.lock_due(id, None).await?;
        Ok(row.map_or(Inspection::Nothing, |row| {
            LeaseBatch::of(row, VecDeque::new(), Vec::new())
        }))
    }

    /// Locks and returns a message if it is due and still waiting or running. The message must also still belong to
    /// `queue`, which is `None` for a message without an ordering key.
    ///
    /// Returns `None` without waiting if another transaction has locked the message.
    async fn lock_due(&mut self, id: MessageId, queue: Option<Queue>) -> Result<Option<Row>> {
        let is_active = |row: &Row| matches!(row.pending.state, inbox_core::PendingState::Waiting | Running);
        match self.try_lock_row(id).await? {
            Some(row) if is_active(&row) && row.queue() == queue && self.has_expired(&row).await? => Ok(Some(row)),
            _ => Ok(None),
        }
    }

    async fn inspect_queue(&mut self, queue: Queue, take: Take) -> Result<Inspection> {
        let key = self.keys.holders(&queue);
        if !self.try_lock(&key).await? {
            return Ok(Inspection::Locked);
        }
        let mut expired = Vec::new();
        for holder in self.lock(key.clone()).await?.unwrap_or_default().chunks(16) {
            // Read the message without a lock first. Locking it would wait for its running handler.
            let id = id_in(holder)?;
            let seen = self.store.peek_pending(self.keys, id, Part::Renewal).await?;
            match seen.filter(|seen| seen.state == Running && seen.ordering_key.as_deref().map(queue_of) == Some(queue))
            {
                None => {}
                Some(seen) if !is_due(&seen, self.now) => return Ok(Inspection::Nothing),
                Some(_) => match self.lock_due(id, Some(queue)).await? {
                    Some(row) => expired.push(row),
                    None => return Ok(Inspection::Locked),
                },
            }
        }
        let first = self
            .store
            .pages(self.keys.queue(&queue), take.per_key.min(take.limit) as usize);
        let mut ids: VecDeque<MessageId> = ids_in(&first.first().await?)?;
        let Some(first) = ids.pop_front() else {
            self.write(key, None);
            return Ok(Inspection::Nothing);
        };
        let Some(row) = self.try_lock_row(first).await?.filter(|row| row.queue() == Some(queue)) else {
            return Ok(Inspection::Locked);
        };
        if self.has_expired(&row).await? {
            return Ok(LeaseBatch::of(row, ids, expired));
        }
        // The queue's first message is not due yet. Write a due-index entry (a hint), so that a dequeue checks this
        // queue again at the message's due time.
        //
        // If `available_at` is in the past, the message is running on a renewed lease and needs no hint. It stays in
        // `Index::Running` under that past time, so dequeues find it as soon as the renewal expires.
        if let Some(time) = row.pending.available_at.filter(|time| self.now < *time) {
            self.hint(&queue, time, [0; 16]);
        }
        Ok(Inspection::Nothing)
    }

    async fn add_followers(&mut self, batch: &mut LeaseBatch, budget: &mut Budget, take: Take) -> Result<()> {
        while let Some(id) = batch.next_ids.pop_front().filter(|_| budget.has_capacity()) {
            let row = self.lock_due(id, batch.queue).await?;
            let Some(row) = row.filter(|row| !(take.isolates_interrupted && row.is_held())) else {
                break;
            };
            budget.consume(&row);
            batch.rows.push(row);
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
        take: Take,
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

impl LeaseBatch {
    fn of(first: Row, next_ids: VecDeque<MessageId>, expired: Vec<Row>) -> Inspection {
        Inspection::Due(Box::new(Self {
            queue: first.queue(),
            rows: vec![first],
            next_ids,
            expired,
        }))
    }
}
