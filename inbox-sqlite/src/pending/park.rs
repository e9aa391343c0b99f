//! Inserts pending messages: parked broker messages, enqueued messages and timers.

use std::time::{Duration, SystemTime};

use inbox_core::store::{Blocker, Due};
use inbox_core::{Enqueued, Error, MessageId, PendingMessage, PendingState, Result, to_ticks};
use rusqlite::{OptionalExtension, Row, params};

use super::Messages;
use super::row::{millis, read_with_content};
use crate::connection::{execute, query};
use crate::error;
use crate::schema::MILLISECOND;

impl Messages<'_> {
    pub(crate) fn enqueue(self, pending: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        error::ensure_open(self.connection)?;
        // This check-then-insert cannot race: SQLite rejects our write if another transaction has committed since we
        // read.
        let record = self.claims.record(self.connection, self.group, pending.message.id);
        if let Some(record) = record.optional().map_err(error::could_not("look up the record"))? {
            return Enqueued::duplicate_of(pending, record);
        }
        // `park` inserts the pending row, and can fail or refuse the message. Call it before inserting the record, so
        // that a message that was not stored does not leave a record behind.
        if !self.park(pending, delay)? {
            return Err(Error::not_enqueued(&pending.key()));
        }
        self.claims.claim(self.connection, self.group, &[pending.delivery()])?;
        Ok(Enqueued::New)
    }

    pub(crate) fn park(self, pending: &PendingMessage, delay: Duration) -> Result<bool> {
        error::ensure_open(self.connection)?;
        let message = &pending.message;
        let is_dead = pending.state == PendingState::Dead;
        let blocker = Blocker::of(pending);
        let params = params![
            *message.id.as_bytes(),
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
            pending.lane,
            pending.notes,
        ];
        let rowid = self.connection.last_insert_rowid();
        execute(self.connection, &self.sql.park, params)
            .and_then(|is_parked| self.sql.last_rowid.restore(self.connection, rowid).map(|()| is_parked))
            .map_err(error::could_not("store the message"))
    }

    pub(crate) fn replace(self, id: MessageId, new: Option<(&PendingMessage, Due)>) -> Result<Option<PendingMessage>> {
        error::ensure_open(self.connection)?;
        let params = (id.as_bytes(), self.group.as_str());
        let read = |row: &Row<'_>| read_with_content(row, self.group);
        let deleted = query(self.connection, &self.sql.remove, params, read);
        let previous = deleted.map_err(error::could_not("delete the message"))?.pop();
        if let Some((message, due)) = new {
            // SQLite runs in this process, so the system clock is also the database's clock.
            self.park(message, due.delay(SystemTime::now()))?;
        }
        Ok(previous)
    }

    /// Returns the ordering keys in `keys` that already have messages in the pending table's queue. To preserve order,
    /// a new message with such a key must be queued too, instead of being processed right away.
    pub(crate) fn blocked_keys(self, keys: &[String]) -> rusqlite::Result<Vec<String>> {
        let mut is_blocked = self.connection.prepare_cached(&self.sql.is_blocked)?;
        let mut blocked = Vec::new();
        for key in keys {
            if is_blocked.exists([self.group.as_str(), key])? {
                blocked.push(key.clone());
            }
        }
        Ok(blocked)
    }
}
