//! Sets and cancels timers in any transaction.

use std::time::SystemTime;

use inbox_core::for_consumers::timers::{Rest, TimerChange};
use inbox_core::store::Due;
use inbox_core::{Cancellation, ConsumerGroup, Key, MessageId, PendingMessage, Result, Timer};
use rusqlite::{Connection, Transaction};

use crate::row::{query, read_with_content};
use crate::{SqliteTable, error};

impl SqliteTable {
    /// Sets a timer of `group` in `tx`, like [`Inbox::set_timer`](inbox_core::Inbox::set_timer).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::set_timer`](inbox_core::Inbox::set_timer).
    pub fn set_timer_in(&self, tx: &Transaction<'_>, group: &ConsumerGroup, timer: Timer) -> Result<()> {
        self.change_timer(tx, &TimerChange::set(group, timer)?).map(drop)
    }

    /// Asks for one more run of a job of `group` in `tx`, like [`Inbox::request_run`](inbox_core::Inbox::request_run).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::request_run`](inbox_core::Inbox::request_run).
    pub fn request_run_in(&self, tx: &Transaction<'_>, group: &ConsumerGroup, job: Timer) -> Result<()> {
        self.change_timer(tx, &TimerChange::request(group, job)?).map(drop)
    }

    /// Cancels a timer of `group` in `tx`, like [`Inbox::cancel_timer`](inbox_core::Inbox::cancel_timer).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::cancel_timer`](inbox_core::Inbox::cancel_timer).
    pub fn cancel_timer_in(&self, tx: &Transaction<'_>, group: &ConsumerGroup, name: &str) -> Result<Cancellation> {
        self.change_timer(tx, &TimerChange::cancel(group, name)?)
    }

    /// Cancels an enqueued message of `group` in `tx`, like [`Inbox::cancel`](inbox_core::Inbox::cancel).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Inbox::cancel`](inbox_core::Inbox::cancel).
    pub fn cancel_in(&self, tx: &Transaction<'_>, group: &ConsumerGroup, id: MessageId) -> Result<Cancellation> {
        self.attached.check_connection(tx);
        let deleted = self.replace(tx, &Key::new(group.clone(), id), None)?;
        Ok(Cancellation::of(deleted.as_ref()))
    }

    fn change_timer(&self, tx: &Transaction<'_>, change: &TimerChange) -> Result<Cancellation> {
        self.attached.check_connection(tx);
        let previous = self.replace(tx, &change.slot, change.replacement())?;
        match change.next(previous.as_ref())? {
            Rest::Nothing(answer) => Ok(answer),
            Rest::Delete(key) => self.cancel_in(tx, key.group(), key.id()),
        }
    }

    pub(crate) fn replace(
        &self,
        tx: &Connection,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        error::ensure_open(tx)?;
        let (id, group) = (key.id(), key.group());
        let params = (id.as_bytes(), group.as_str());
        let previous = query(tx, &self.sql.pending.remove, params, |row| {
            read_with_content(row, group)
        });
        let previous = previous
            .map_err(|error| error::of_statement("delete the message", error))?
            .pop();
        if let Some((message, due)) = new {
            // SQLite runs in this process, so this is its clock.
            self.park(tx, message, due.delay(SystemTime::now()))?;
        }
        Ok(previous)
    }
}
