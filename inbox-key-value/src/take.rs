//! Chooses and leases due messages.
//!
//! Scans only propose candidates, and each is decided under its lock. Whoever changes a message with an ordering key leaves a
//! *hint* for its queue, and locks nothing else. Takes of one queue take turns at its list of holders, and delete the hints
//! that they have seen before they looked. So no change goes unnoticed, and no waiting message is passed twice.

use std::collections::{HashMap, VecDeque};

use inbox_core::PendingState::Running;
use inbox_core::store::internal::fitting;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Result, Take};

use crate::format::{self, Index, Keys, MICROSECOND, Part, Queue, Row, id_in, ids_in, queue_of};
use crate::limit::{KEYS_PER_MESSAGE, is_too_large};
use crate::pages::LARGEST_PAGE;
use crate::renew::Lasting;
use crate::rows::is_due;
use crate::tx::{Work, alone};
use crate::{Entry, KeyValue, KeyValueInbox};

/// What the lease of a locked message adds: its content, three entries of indexes, and an earlier renewal with its entry.
const KEYS_PER_LEASE: usize = 6;

/// The entries that a transaction looks at, in this order.
#[derive(Clone, Copy)]
struct Candidates<'c> {
    running: &'c [Entry],
    due: &'c [Entry],
}

impl Candidates<'_> {
    const fn len(self) -> usize {
        self.running.len() + self.due.len()
    }

    fn split_at(self, place: usize) -> (Self, Self) {
        let (running, later_running) = self.running.split_at(place.min(self.running.len()));
        let (due, later_due) = self.due.split_at((place - running.len()).min(self.due.len()));
        (
            Self { running, due },
            Self {
                running: later_running,
                due: later_due,
            },
        )
    }
}

/// The result of one transaction.
struct Taken {
    messages: Vec<PendingMessage>,
    /// The number of candidates that it had room to look at.
    seen: usize,
}

/// Messages that may be leased together.
struct Run {
    queue: Option<Queue>,
    /// The first is due. The others are its followers.
    rows: Vec<Row>,
    /// The next messages of the queue.
    behind: VecDeque<MessageId>,
    /// The messages of the queue whose leases have expired, and must become invalid.
    expired: Vec<Row>,
}

/// What a take has found in a queue.
enum Found {
    Due(Box<Run>),
    /// Nothing can run until the queue gets another hint, or a lease ends.
    Nothing,
    /// Another transaction is changing it, and may roll back.
    Locked,
}

/// What is left of the limits of a [`Take`].
struct Room {
    messages: u32,
    bytes: usize,
}

impl Room {
    const fn is_left(&self) -> bool {
        self.messages > 0 && self.bytes > 0
    }

    const fn fill(&mut self, row: &Row) {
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
        let mut running = self.pages(keys.before(Index::Running, end), LARGEST_PAGE).all().await?;
        let renewals = self.lasting_renewals(keys, end).await?;
        running.retain(|(key, _)| !renewals.covers(key));
        // A queue can have several hints.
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

    /// Runs transactions until one has leased a message, or all candidates are seen.
    async fn take_among(
        &self,
        group: &ConsumerGroup,
        mut rest: Candidates<'_>,
        renewals: &Lasting,
        mut take: Take,
    ) -> Result<Vec<PendingMessage>> {
        let mut most = rest.len();
        while rest.len() > 0 {
            let (part, _) = rest.split_at(most);
            match alone!(self, group, |work| work.take(part, renewals, take).await?) {
                Ok(taken) if taken.messages.is_empty() => (_, rest) = rest.split_at(taken.seen),
                Err(error) if is_too_large(&error) && (most > 1 || take.limit > 1) => {
                    (most, take.limit) = (most.div_ceil(2), take.limit.div_ceil(2));
                }
                taken => return Ok(taken?.messages),
            }
        }
        Ok(Vec::new())
    }
}

impl<K: KeyValue> Work<'_, K> {
    async fn take(
        &mut self,
        Candidates { running, due }: Candidates<'_>,
        renewals: &Lasting,
        take: Take,
    ) -> Result<Taken> {
        let (messages, bytes) = (take.limit, take.bytes);
        let (mut room, mut runs) = (Room { messages, bytes }, Vec::new());
        // For each queue that was looked at, whether its hints have done their job.
        let mut is_done: HashMap<Queue, bool> = HashMap::new();
        let mut seen = 0;
        for (key, value) in running.iter().chain(due) {
            let is_wanted = room.is_left() || (seen < running.len() && take.isolates_interrupted);
            let reserved = runs.len() * KEYS_PER_LEASE + is_done.len();
            if !is_wanted || !self.tx.size.has_room_for(reserved + KEYS_PER_MESSAGE) {
                break;
            }
            seen += 1;
            let found = match Queue::try_from(&value[..]) {
                Ok(queue) if is_done.contains_key(&queue) => continue,
                Ok(queue) => {
                    let found = self.look_at_queue(queue, take).await?;
                    is_done.insert(queue, matches!(found, Found::Nothing));
                    found
                }
                Err(_) => self.look_at_message(id_in(key)?).await?,
            };
            match found {
                Found::Due(run) if take.isolates_interrupted && run.rows[0].is_held() => {
                    (runs, room.messages) = (vec![run], 0);
                    break;
                }
                // A message can have moved from one index to the other between the scans.
                Found::Due(run)
                    if room.is_left() && runs.iter().all(|other| other.rows[0].id() != run.rows[0].id()) =>
                {
                    room.fill(&run.rows[0]);
                    runs.push(run);
                }
                _ => {}
            }
        }
        let mut taken = Vec::new();
        for mut run in runs {
            self.add_followers(&mut run, &mut room, take).await?;
            is_done.extend(run.queue.map(|queue| (queue, true)));
            taken.extend(self.lease(&run, renewals, take).await?);
        }
        for (key, value) in due {
            // A hint for later is among them if the clock has gone back since the scan.
            let is_spent = is_done.get(&value[..]) == Some(&true) && format::time_in_entry(key)? <= self.now;
            if is_spent && self.tx.size.has_room_for(1) {
                self.write(key.clone(), None);
            }
        }
        Ok(Taken { messages: taken, seen })
    }

    async fn look_at_message(&mut self, id: MessageId) -> Result<Found> {
        let row = self.lock_due(id, None).await?;
        Ok(row.map_or(Found::Nothing, |row| Run::of(row, VecDeque::new(), Vec::new())))
    }

    /// Returns the message if it is free, due, and still waiting or running in this queue.
    async fn lock_due(&mut self, id: MessageId, queue: Option<Queue>) -> Result<Option<Row>> {
        let is_active = |row: &Row| matches!(row.pending.state, inbox_core::PendingState::Waiting | Running);
        match self.lock_free_row(id).await? {
            Some(row) if is_active(&row) && row.queue() == queue && self.has_expired(&row).await? => Ok(Some(row)),
            _ => Ok(None),
        }
    }

    async fn look_at_queue(&mut self, queue: Queue, take: Take) -> Result<Found> {
        let key = self.keys.holders(&queue);
        if !self.try_lock(&key).await? {
            return Ok(Found::Locked);
        }
        let mut expired = Vec::new();
        for holder in self.lock(key.clone()).await?.unwrap_or_default().chunks(16) {
            // Without a lock first, because that would wait for a handler.
            let id = id_in(holder)?;
            let seen = self.store.peek_pending(self.keys, id, Part::Renewal).await?;
            match seen.filter(|seen| seen.state == Running && seen.ordering_key.as_deref().map(queue_of) == Some(queue))
            {
                None => {}
                Some(seen) if !is_due(&seen, self.now) => return Ok(Found::Nothing),
                Some(_) => match self.lock_due(id, Some(queue)).await? {
                    Some(row) => expired.push(row),
                    None => return Ok(Found::Locked),
                },
            }
        }
        let first = self
            .store
            .pages(self.keys.queue(&queue), take.per_key.min(take.limit) as usize);
        let mut ids: VecDeque<MessageId> = ids_in(&first.first().await?)?;
        let Some(first) = ids.pop_front() else {
            self.write(key, None);
            return Ok(Found::Nothing);
        };
        let Some(row) = self
            .lock_free_row(first)
            .await?
            .filter(|row| row.queue() == Some(queue))
        else {
            return Ok(Found::Locked);
        };
        if self.has_expired(&row).await? {
            return Ok(Run::of(row, ids, expired));
        }
        // A renewed lease is found through its first end, which has passed.
        if let Some(time) = row.pending.available_at.filter(|time| self.now < *time) {
            self.hint(&queue, time, [0; 16]);
        }
        Ok(Found::Nothing)
    }

    async fn add_followers(&mut self, run: &mut Run, room: &mut Room, take: Take) -> Result<()> {
        while let Some(id) = run.behind.pop_front().filter(|_| room.is_left()) {
            let row = self.lock_due(id, run.queue).await?;
            let Some(row) = row.filter(|row| !(take.isolates_interrupted && row.is_held())) else {
                break;
            };
            room.fill(&row);
            run.rows.push(row);
        }
        Ok(())
    }

    /// Returns the messages with their previous states.
    async fn lease(&mut self, run: &Run, renewals: &Lasting, take: Take) -> Result<Vec<PendingMessage>> {
        for old in run
            .expired
            .iter()
            .filter(|old| run.rows.iter().all(|row| row.id() != old.id()))
        {
            let mut new = old.clone();
            new.pending.message.token = self.next_token(old);
            self.put_row(old.id(), Some(old), Some(&new));
        }
        if let Some(queue) = &run.queue {
            let holders = run.rows.iter().flat_map(|row| *row.id().as_bytes()).collect();
            self.write(self.keys.holders(queue), Some(holders));
        }
        let mut taken = Vec::new();
        for old in &run.rows {
            if renewals.stored.contains(&old.id()) {
                self.delete_renewal(old.id()).await?;
            }
            let mut new = self.leased(old, take.lease)?;
            let mut pending = new.pending.clone();
            new.pending.state = Running;
            self.put_row(old.id(), Some(old), Some(&new));
            self.add_content(&mut pending.message).await?;
            taken.push(pending);
        }
        Ok(taken)
    }
}

impl Run {
    fn of(first: Row, behind: VecDeque<MessageId>, expired: Vec<Row>) -> Found {
        Found::Due(Box::new(Self {
            queue: first.queue(),
            rows: vec![first],
            behind,
            expired,
        }))
    }
}
