//! Acquires and ends leases.

use std::time::Duration;

use inbox_core::store::{AfterUpdate, Update};
use inbox_core::{Acquired, InFlight, Lease, MessageId, PendingState};
use rusqlite::{OptionalExtension, Result, params, params_from_iter};

use super::Messages;
use super::row::{millis, new_token, read_state};
use crate::connection::{execute, query, query_value};

impl Messages<'_> {
    pub(crate) fn acquire(self, id: MessageId, lease: Duration) -> Result<Acquired> {
        // We hold the write lock, so no other consumer can insert a record between this check and our commit.
        if let Some(processed) = self.claims.record(self.connection, self.group, id).optional()? {
            return Ok(Acquired::Duplicate(processed));
        }
        let group = self.group.as_str();
        let params = (id.as_bytes(), group, new_token(), millis(lease));
        if let Some((token, attempt)) = query(self.connection, &self.sql.acquire, params, |row| row.try_into())?.pop() {
            return Ok(Acquired::Leased(Lease { id, token, attempt }));
        }
        let remaining: i64 = query_value(self.connection, &self.sql.remaining, (id.as_bytes(), group))?;
        let remaining = Duration::from_millis(remaining.max(0).unsigned_abs());
        Ok(Acquired::InFlight(InFlight::new().retry_after(remaining)))
    }

    /// Returns whether `token` belongs to the current lease on a message.
    pub(crate) fn is_held(self, id: MessageId, token: i64) -> Result<bool> {
        let params = (id.as_bytes(), self.group.as_str(), token);
        self.connection.prepare_cached(&self.sql.is_held)?.exists(params)
    }

    pub(crate) fn settle(self, lease: &Lease) -> Result<Option<PendingState>> {
        let id = lease.id.as_bytes();
        let group = self.group.as_str();
        let state = query(self.connection, &self.sql.settle, (id, group, lease.token), read_state)?.pop();
        if state == Some(PendingState::Running) {
            // The message's deduplication record dates from when the message was stored for later processing. Update
            // the record's timestamp to now, when the message is actually processed.
            execute(self.connection, &self.sql.set_time, (id, group))?;
        }
        Ok(state)
    }

    pub(crate) fn update(self, update: &Update) -> Result<bool> {
        let (sql, argument) = match update.then {
            AfterUpdate::KeepLease => (&self.sql.update, None),
            AfterUpdate::Due(delay) => (&self.sql.update_to_due, Some(millis(delay))),
            AfterUpdate::Dead => (&self.sql.update_to_dead, Some(0)),
            AfterUpdate::Block => (&self.sql.update_to_dead, Some(1)),
        };
        let params = params![
            *update.id.as_bytes(),
            self.group.as_str(),
            update.token,
            update.attempts,
            update.error,
            update.notes,
            update.lane,
            argument,
        ];
        let used = params.len() - usize::from(argument.is_none());
        execute(self.connection, sql, params_from_iter(&params[..used]))
    }
}
