//! Inserts pending messages: those that are taken over from a broker, and those that are enqueued.

use std::time::Duration;

use inbox_core::for_consumers::{Enqueuing, OnConflict};
use inbox_core::store::Blocker;
use inbox_core::{ConsumerGroup, Enqueued, Error, NewMessage, PendingMessage, PendingState, Result, to_ticks};
use rusqlite::{Connection, OptionalExtension, Transaction, params};

use crate::row::millis;
use crate::sql::MILLISECOND;
use crate::{SqliteTable, error};

impl SqliteTable {
    /// Enqueues a message for `group` in `tx`, like [`Inbox::enqueue`](inbox_core::Inbox::enqueue).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::enqueue`](inbox_core::Inbox::enqueue).
    pub fn enqueue_in(&self, tx: &Transaction<'_>, group: &ConsumerGroup, message: NewMessage) -> Result<Enqueued> {
        self.attached.check_connection(tx);
        let new = Enqueuing::new(message, group.clone(), OnConflict::Warn);
        new.finish(self.enqueue(tx, &new.pending, new.delay))
    }

    /// Enqueues a message for `group` in `tx`, like [`Inbox::enqueue_checked`](inbox_core::Inbox::enqueue_checked).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::enqueue_checked`](inbox_core::Inbox::enqueue_checked).
    pub fn enqueue_checked_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        message: NewMessage,
    ) -> Result<Enqueued> {
        self.attached.check_connection(tx);
        let new = Enqueuing::new(message, group.clone(), OnConflict::Fail);
        new.finish(self.enqueue(tx, &new.pending, new.delay))
    }

    /// Enqueues messages for `group` in `tx`, like [`Inbox::enqueue_batch`](inbox_core::Inbox::enqueue_batch). Returns one
    /// answer per message.
    ///
    /// Messages with the same ordering key keep their order. If an id occurs twice, the second is a duplicate.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::enqueue`](inbox_core::Inbox::enqueue). After an error, `tx` may contain some of
    /// the messages, so roll it back.
    pub fn enqueue_batch_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        messages: impl IntoIterator<Item = NewMessage>,
    ) -> Result<Vec<Enqueued>> {
        let enqueue = |message| self.enqueue_in(tx, group, message);
        messages.into_iter().map(enqueue).collect()
    }

    pub(crate) fn enqueue(&self, tx: &Connection, pending: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        error::ensure_open(tx)?;
        let (group, id) = (&pending.group, pending.message.id);
        // Looking first is safe, because a transaction cannot write if another one has written since it read.
        let record = self.record(tx, group, id).optional();
        if let Some(record) = record.map_err(|error| error::of_statement("look up the record", error))? {
            return Enqueued::duplicate_of(pending, record);
        }
        // The record comes last, so that a message that is refused leaves none.
        if !self.park(tx, pending, delay)? {
            return Err(Error::not_enqueued(&pending.key()));
        }
        self.claim(tx, group, &[pending.delivery()]).map(|_| Enqueued::New)
    }

    pub(crate) fn park(&self, tx: &Connection, pending: &PendingMessage, delay: Duration) -> Result<bool> {
        error::ensure_open(tx)?;
        let message = &pending.message;
        let is_dead = pending.state == PendingState::Dead;
        let blocker = Blocker::of(pending);
        let insert = || {
            tx.prepare_cached(&self.sql.pending.park)?.execute(params![
                message.id.as_bytes(),
                pending.group.as_str(),
                blocker.map_or(message.token, |row| row.token),
                blocker.map_or(pending.state, |row| row.state).as_str(),
                message.attempt,
                (!is_dead).then(|| millis(delay)),
                message.original_id,
                pending.error,
                message.published_at.map(|time| to_ticks(time, MILLISECOND)),
                message.subject,
                message.origin,
                pending.ordering_key,
                message.headers.to_json(),
                message.payload,
                blocker.is_some(),
                message.token,
            ])
        };
        Ok(insert().map_err(|error| error::of_statement("store the message", error))? == 1)
    }
}
