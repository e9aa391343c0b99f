//! Reads and writes pending messages, and keeps their index entries up to date.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Dead, Discarded, Leased, Running, Waiting};
use inbox_core::{Error, ErrorKind, Message, MessageId, PendingMessage, Result};

use crate::format::{self, Index, Keys, PLACEHOLDER, Part, Queue, Renewal, Row, micros, queue_of, time_bytes, time_of};
use crate::tx::UnitOfWork;
use crate::{Entry, KeyValue, KeyValueInbox};

impl Row {
    pub(crate) const fn id(&self) -> MessageId {
        self.pending.message.id
    }

    pub(crate) const fn token(&self) -> i64 {
        self.pending.message.token
    }

    /// Returns whether the message has a lease, even an expired one.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self.pending.state, Running | Leased)
    }

    pub(crate) const fn is_held_with(&self, token: i64) -> bool {
        self.is_held() && self.token() == token
    }

    /// Returns the queue that the message is in, if any. A message with an ordering key is in that key's queue while it
    /// is waiting, running, or a dead letter that blocks later messages.
    pub(crate) fn queue(&self) -> Option<Queue> {
        let is_queued = matches!(self.pending.state, Waiting | Running) || self.pending.blocks_key;
        self.pending.ordering_key.as_deref().filter(|_| is_queued).map(queue_of)
    }

    fn entries(&self, keys: Keys<'_>) -> Vec<Entry> {
        let (pending, id, queue) = (&self.pending, self.id(), self.queue());
        let mut entries = vec![(
            keys.entry(Index::List, pending.created_at, id),
            pending.state.as_str().into(),
        )];
        let lane = pending.lane.as_bytes();
        entries.extend(queue.map(|queue| (keys.in_queue(&queue, pending.created_at, id), format::wrapped(lane))));
        let key = match pending.state {
            Waiting if queue.is_none() => {
                let rank = time_bytes(pending.created_at);
                (pending.available_at).map(|due| keys.due_entry(&pending.lane, due, rank, id.as_bytes()))
            }
            Running => self.key_in(keys, Index::Running),
            Leased | Discarded => self.key_in(keys, Index::Ended),
            Waiting | Dead => None,
        };
        entries.extend(key.map(|key| (key, queue.map_or(PLACEHOLDER.into(), Vec::from))));
        entries
    }

    /// Returns the message's key in an index sorted by `available_at`, with ties broken by `created_at`. Returns `None`
    /// if the message has no `available_at`.
    pub(crate) fn key_in(&self, keys: Keys<'_>, index: Index) -> Option<Vec<u8>> {
        let rank = time_bytes(self.pending.created_at);
        Some(keys.ranked(index, self.pending.available_at?, rank, self.id().as_bytes()))
    }
}

/// Returns whether a message is due, or its lease has expired.
pub(crate) fn is_due(pending: &PendingMessage, now: SystemTime) -> bool {
    pending.available_at.is_some_and(|time| time <= now)
}

/// Returns `now + delay`, rounded to the stored precision of one microsecond. The delay is capped at 1,000 years.
pub(crate) fn time_after(now: SystemTime, delay: Duration) -> Result<SystemTime> {
    const MILLENNIUM: Duration = Duration::from_secs(31_556_952_000);
    time_of(micros(now + delay.min(MILLENNIUM)))
}

impl<K: KeyValue> KeyValueInbox<K> {
    /// Reads a committed message without locking it. If its lease was renewed, `available_at` is the renewed expiry.
    ///
    /// A message is stored in three parts: row, lease renewal and content. The read stops after the part `last`.
    pub(crate) async fn peek_pending(
        &self,
        keys: Keys<'_>,
        id: MessageId,
        last: Part,
    ) -> Result<Option<PendingMessage>> {
        let parts = self.peek_parts(keys, id, last).await?;
        let mut pending = self.pending_in(keys, id, &parts)?;
        if let (Some(pending), Some(content)) = (&mut pending, value_in(&parts, &keys.part(id, Part::Content))) {
            format::read_content(content, &mut pending.message)?;
        }
        Ok(pending)
    }

    pub(crate) async fn peek_parts(&self, keys: Keys<'_>, id: MessageId, last: Part) -> Result<Vec<Entry>> {
        let range = keys.part(id, Part::Row)..format::after(&keys.part(id, last));
        self.pages(range, 3).first().await
    }

    /// Decodes a message, without its headers and payload, from a scanned page. Renewals are applied to its lease
    /// expiry.
    pub(crate) fn pending_in(&self, keys: Keys<'_>, id: MessageId, page: &[Entry]) -> Result<Option<PendingMessage>> {
        let Some(Row { mut pending, .. }) = row_in(keys, id, page)? else {
            return Ok(None);
        };
        let renewal = value_in(page, &keys.part(id, Part::Renewal)).map(Renewal::read);
        pending.available_at = self.effective_available_at(&pending, renewal.transpose()?);
        Ok(Some(pending))
    }
}

pub(crate) fn row_in(keys: Keys<'_>, id: MessageId, page: &[Entry]) -> Result<Option<Row>> {
    let value = value_in(page, &keys.part(id, Part::Row));
    value.map(|value| Row::read(keys, id, value)).transpose()
}

fn value_in<'p>(page: &'p [Entry], wanted: &[u8]) -> Option<&'p [u8]> {
    let index = page.binary_search_by(|(key, _)| key[..].cmp(wanted)).ok()?;
    Some(&page[index].1)
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    pub(crate) async fn lock_row(&mut self, id: MessageId) -> Result<Option<Row>> {
        let value = self.lock(self.keys.part(id, Part::Row)).await?;
        value.map(|value| Row::read(self.keys, id, &value)).transpose()
    }

    /// Locks and returns a message if it satisfies `predicate`. We check without the lock first, to avoid waiting for
    /// the handler of a message that does not match.
    pub(crate) async fn lock_row_if(
        &mut self,
        id: MessageId,
        predicate: impl Fn(&PendingMessage) -> bool,
    ) -> Result<Option<Row>> {
        if self
            .store
            .peek_pending(self.keys, id, Part::Renewal)
            .await?
            .as_ref()
            .is_some_and(&predicate)
        {
            return Ok(self.lock_row(id).await?.filter(|row| predicate(&row.pending)));
        }
        Ok(None)
    }

    /// Locks and returns a message without waiting. Returns `None` if the message is missing or another transaction has
    /// locked it.
    pub(crate) async fn try_lock_row(&mut self, id: MessageId) -> Result<Option<Row>> {
        if self.try_lock(&self.keys.part(id, Part::Row)).await? {
            return self.lock_row(id).await;
        }
        Ok(None)
    }

    /// Loads the headers and payload of a message whose row the caller has locked.
    pub(crate) async fn add_content(&mut self, message: &mut Message) -> Result<()> {
        // An optimistic database only detects conflicts at commit, so the content may have been deleted since we read
        // the row. Report that as a conflict.
        let gone = || Error::new(ErrorKind::Conflict, "another transaction has deleted the message");
        let content = self.lock(self.keys.part(message.id, Part::Content)).await?;
        format::read_content(&content.ok_or_else(gone)?, message)
    }

    /// Writes or deletes a message's row, and updates its index and queue entries. The caller must have locked the row.
    pub(crate) fn put_row(&mut self, id: MessageId, old: Option<&Row>, new: Option<&Row>) {
        let [before, after] = [old, new].map(|row| row.map_or(Vec::new(), |row| row.entries(self.keys)));
        for (key, _) in before.iter().filter(|entry| !after.contains(entry)) {
            self.write(key.clone(), None);
        }
        for (key, value) in after.into_iter().filter(|entry| !before.contains(entry)) {
            self.write(key, Some(value));
        }
        self.write(self.keys.part(id, Part::Row), new.map(Row::value));
        if new.is_none() {
            self.write(self.keys.part(id, Part::Content), None);
        }
        // A change to this message may let a message in its ordering key's queue run, so we write a hint in each lane
        // that the message was or is in. A running message needs no hint, because dequeues find it in `Index::Running`
        // when its lease expires.
        let has_moved = old
            .zip(new)
            .is_some_and(|(old, new)| old.pending.lane != new.pending.lane);
        let needs_hint = has_moved || new.is_none_or(|new| new.pending.state != Running);
        for (row, is_queued) in [(old, false), (new, true)] {
            let Some((row, queue)) = row.and_then(|row| Some((row, row.queue()?))) else {
                continue;
            };
            self.tx
                .queued
                .insert(self.keys.in_queue(&queue, row.pending.created_at, id), is_queued);
            if needs_hint {
                self.hint(&queue, &row.pending.lane, self.now);
            }
        }
    }

    /// Stores a message as pending. Returns `false` if someone holds an unexpired lease on it.
    pub(crate) async fn park(&mut self, message: &PendingMessage, delay: Duration) -> Result<bool> {
        let old = self.lock_row(message.message.id).await?;
        if let Some(old) = old.as_ref().filter(|old| old.is_held()) {
            if !self.has_expired(old).await? {
                return Ok(false);
            }
        }
        self.hand_over(old.as_ref()).await?;
        let mut earliest = micros(self.now);
        if let Some(key) = &message.ordering_key {
            // Sort the message after the last one with its ordering key, even if the clock has gone backward.
            let last = self.store.pages(self.keys.queue(&queue_of(key)), 1).descending();
            for (last, _) in last.first().await? {
                earliest = earliest.max(micros(format::time_in_queue(&last)?) + 1);
            }
        }
        let parked = time_of(self.store.next_number(earliest))?;
        self.put_message(old.as_ref(), message, parked, delay).map(|()| true)
    }

    /// Stores a message with its headers and payload. The caller must have locked its row.
    ///
    /// `parked` becomes the message's creation time, by which messages with the same ordering key are sorted.
    pub(crate) fn put_message(
        &mut self,
        old: Option<&Row>,
        message: &PendingMessage,
        parked: SystemTime,
        delay: Duration,
    ) -> Result<()> {
        self.keys.check_lane(&message.lane)?;
        let id = message.message.id;
        let mut row = Row {
            pending: message.clone(),
            payload_bytes: message.message.payload.len(),
        };
        let pending = &mut row.pending;
        pending.created_at = parked;
        pending.available_at = (pending.state != Dead).then_some(time_after(self.now, delay)?);
        pending.blocks_key &= pending.state == Dead && pending.ordering_key.is_some();
        self.put_row(id, old, Some(&row));
        self.write(
            self.keys.part(id, Part::Content),
            Some(format::content(&message.message)),
        );
        Ok(())
    }

    /// Returns a fencing token greater than all of the message's earlier tokens. A token is at least the current time
    /// in microseconds, so tokens keep growing even if the row was deleted and stored again.
    pub(crate) fn next_token(&self, row: &Row) -> i64 {
        self.store
            .next_number(micros(self.now).max(row.token().saturating_add(1)))
    }

    /// Returns a copy of a locked row with a new fencing token and a new lease expiry.
    pub(crate) fn with_new_lease(&self, old: &Row, duration: Duration) -> Result<Row> {
        let mut new = old.clone();
        new.pending.message.token = self.next_token(old);
        new.pending.available_at = Some(time_after(self.now, duration)?);
        Ok(new)
    }
}
