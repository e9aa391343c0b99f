//! Hints, by which dequeues find the ordering keys' queues that have work.
//!
//! If a lane's due index listed all messages of a queue, every dequeue would have to skip the ones that are waiting for
//! their turn. The index holds *hints* instead: entries that say "check this queue".
//!
//! - A transaction that changes a queued message writes a new hint in that message's lane. It does not lock the queue.
//! - A dequeue scans the hints, checks their queues, and then deletes only the hints that it scanned. A hint that was
//!   written in the meantime survives, so no change is missed.
//! - Each queue has a *holders* key, which lists the messages that were last leased from the queue. A dequeue locks
//!   this key, so that two dequeues cannot lease from one queue at once.
//!
//! # Queues that span lanes
//!
//! A dequeue scans only the lanes that it lists, so a queue's next message needs a hint in its own lane.
//!
//! - Whoever leases a message or removes it from its queue writes a hint in the lane of the message behind it.
//! - A handler's transaction does not look behind its message, because a later one may be enqueued while the handler
//!   runs. Instead, dequeues keep a hint for as long as a message of its queue is running in another lane.

use std::collections::VecDeque;
use std::time::SystemTime;

use inbox_core::PendingState::{Running, Waiting};
use inbox_core::{MessageId, Result};

use crate::format::{self, Part, Queue, Row, id_in, queue_of};
use crate::rows::is_due;
use crate::tx::UnitOfWork;
use crate::{Entry, KeyValue};

/// Messages to lease together: consecutive messages with one ordering key, or a single message without a key.
pub(crate) struct LeaseBatch {
    pub(crate) queue: Option<Queue>,
    /// The locked rows to lease, in queue order. The first is the due message that started the batch.
    pub(crate) rows: Vec<Row>,
    /// The ids and lanes of the next messages in the queue.
    pub(crate) next: VecDeque<(MessageId, String)>,
    /// The queue's messages whose leases have expired. Leasing this batch must invalidate their fencing tokens.
    pub(crate) expired: Vec<Row>,
}

/// The result of checking a candidate message or an ordering key's queue for work.
pub(crate) enum Inspection {
    Due(Box<LeaseBatch>),
    /// There is nothing to lease now. A later dequeue finds the message or queue again when a lease expires or another
    /// due-index entry becomes due.
    Nothing,
    /// A message of the queue is running in another lane. Its end writes no hint in this lane, so we must keep one.
    RunsElsewhere,
    /// Another transaction is changing the queue, so we cannot tell whether a message is due. We must keep the queue's
    /// entries in the due index. If that transaction rolls back, they are what makes a later dequeue check the queue.
    Locked,
}

impl Inspection {
    fn due(first: Row, next: VecDeque<(MessageId, String)>, expired: Vec<Row>) -> Self {
        Self::Due(Box::new(LeaseBatch {
            queue: first.queue(),
            rows: vec![first],
            next,
            expired,
        }))
    }

    /// Returns the result for a hint in `lane`, if a message of the queue is running in `running_in`.
    fn running(running_in: &str, lane: Option<&str>) -> Self {
        if lane.is_none_or(|lane| lane == running_in) {
            Self::Nothing
        } else {
            Self::RunsElsewhere
        }
    }
}

/// Returns whether a message is waiting in `lane`, or is running if `lane` is `None`.
pub(crate) fn is_in(row: &Row, lane: Option<&str>) -> bool {
    match lane {
        Some(lane) => row.pending.state == Waiting && row.pending.lane == lane,
        None => row.pending.state == Running,
    }
}

/// Decodes a message's id and lane from its entry in a queue.
pub(crate) fn queued_in((key, value): &Entry) -> Result<(MessageId, String)> {
    Ok((id_in(key)?, format::text(format::unwrapped(value)?)?.into()))
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    /// Writes a hint that tells the dequeues of `lane` to check `queue` at `time`.
    ///
    /// The transaction's nonce becomes part of the entry's key. A dequeue deletes the hints that it has scanned, so if
    /// a new hint reused one of their keys, it could be deleted without having been seen.
    pub(crate) fn hint(&mut self, queue: &Queue, lane: &str, time: SystemTime) {
        self.hint_with(queue, lane, time, *self.tx.nonce.as_bytes());
    }

    fn hint_with(&mut self, queue: &Queue, lane: &str, time: SystemTime, nonce: [u8; 16]) {
        let rank = std::array::from_fn(|index| queue[index]);
        self.write(self.keys.due_entry(lane, time, rank, &nonce), Some(queue.into()));
    }

    /// Writes a hint for the message behind a locked row, which is leaving its position in its queue without a lease.
    pub(crate) async fn hand_over(&mut self, row: Option<&Row>) -> Result<()> {
        let Some((row, queue)) = row.and_then(|row| Some((row, row.queue()?))) else {
            return Ok(());
        };
        let start = format::after(&self.keys.in_queue(&queue, row.pending.created_at, row.id()));
        for next in self.store.pages(start..self.keys.queue(&queue).end, 1).first().await? {
            self.hint(&queue, &queued_in(&next)?.1, self.now);
        }
        Ok(())
    }

    /// Checks a message without an ordering key, which was found in `lane`, or among the running messages for `None`.
    pub(crate) async fn inspect_message(&mut self, id: MessageId, lane: Option<&str>) -> Result<Inspection> {
        let row = self.lock_due(id, None, lane).await?;
        Ok(row.map_or(Inspection::Nothing, |row| {
            Inspection::due(row, VecDeque::new(), Vec::new())
        }))
    }

    /// Locks and returns a message if it is due and still [in `lane`](is_in). The message must also still belong to
    /// `queue`, which is `None` for a message without an ordering key.
    ///
    /// Returns `None` without waiting if another transaction has locked the message.
    pub(crate) async fn lock_due(
        &mut self,
        id: MessageId,
        queue: Option<Queue>,
        lane: Option<&str>,
    ) -> Result<Option<Row>> {
        match self.try_lock_row(id).await? {
            Some(row) if is_in(&row, lane) && row.queue() == queue && self.has_expired(&row).await? => Ok(Some(row)),
            _ => Ok(None),
        }
    }

    /// Checks a queue that was found in `lane`, or among the running messages for `None`. The caller wants to lease up
    /// to `depth` of its messages.
    pub(crate) async fn inspect_queue(&mut self, queue: Queue, lane: Option<&str>, depth: u32) -> Result<Inspection> {
        let key = self.keys.holders(&queue);
        if !self.try_lock(&key).await? {
            return Ok(Inspection::Locked);
        }
        let (holders, mut expired) = (self.lock(key.clone()).await?, Vec::new());
        for holder in holders.as_deref().unwrap_or_default().chunks(16) {
            // Read the message without a lock first. Locking it would wait for its running handler.
            let id = id_in(holder)?;
            let seen = self.store.peek_pending(self.keys, id, Part::Renewal).await?;
            match seen.filter(|seen| seen.state == Running && seen.ordering_key.as_deref().map(queue_of) == Some(queue))
            {
                None => {}
                Some(seen) if !is_due(&seen, self.now) => return Ok(Inspection::running(&seen.lane, lane)),
                Some(_) => match self.lock_due(id, Some(queue), None).await? {
                    Some(row) => expired.push(row),
                    None => return Ok(Inspection::Locked),
                },
            }
        }
        let front = self
            .store
            .pages(self.keys.queue(&queue), depth.saturating_add(1) as usize);
        let front = front.first().await?;
        let mut next = front.iter().map(queued_in).collect::<Result<VecDeque<_>>>()?;
        let Some((first, _)) = next.pop_front() else {
            self.write(key, None);
            return Ok(Inspection::Nothing);
        };
        let Some(row) = self.try_lock_row(first).await?.filter(|row| row.queue() == Some(queue)) else {
            return Ok(Inspection::Locked);
        };
        if is_in(&row, lane) && self.has_expired(&row).await? {
            return Ok(Inspection::due(row, next, expired));
        }
        let Some(lane) = lane else {
            return Ok(Inspection::Nothing);
        };
        let (first, due) = (&row.pending, row.pending.available_at);
        if first.state == Running {
            return Ok(Inspection::running(&first.lane, Some(lane)));
        }
        if first.lane == lane {
            // Check the queue again when its first message is due. A constant nonce avoids duplicates of this hint.
            if let Some(due) = due {
                self.hint_with(&queue, lane, due, [0; 16]);
            }
        } else if let Some(holder) = expired.first() {
            return Ok(Inspection::running(&holder.pending.lane, Some(lane)));
        } else {
            // The hint's message waits for a message in another lane. Whoever leases or removes that message must write
            // a new hint, but may have read the queue before the hint's message was committed. Rewriting the keys that
            // they have locked makes them conflict with us.
            self.write(key, holders.or_else(|| Some(row.id().as_bytes().into())));
            self.write(self.keys.part(row.id(), Part::Row), Some(row.value()));
            if let Some(due) = due {
                self.hint(&queue, &first.lane, due.max(self.now));
            }
        }
        Ok(Inspection::Nothing)
    }

    /// Deletes a scanned hint, unless this transaction has written it again or has no room.
    pub(crate) fn delete_hint(&mut self, key: &[u8]) {
        if !self.has_written(key) && self.tx.size.has_room_for(1) {
            self.write(key.into(), None);
        }
    }
}
