//! Acquires and ends leases, and makes postponed messages due.

use std::time::{Duration, SystemTime};

use inbox_core::{Acquired, InFlight, Lease, MessageId, PendingState, from_ticks, to_ticks};
use rusqlite::{OptionalExtension, Result};

use super::Messages;
use super::row::{millis, new_token, read_state};
use crate::connection::{execute, query, query_value};
use crate::schema::MILLISECOND;

pub(crate) struct Postponed {
    position: i64,
    token: i64,
    pub(crate) due: Option<SystemTime>,
}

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

    pub(crate) fn fail(self, id: MessageId, token: i64, error: &str, delay: Option<Duration>) -> Result<bool> {
        let params = (id.as_bytes(), self.group.as_str(), token, error, delay.map(millis));
        execute(self.connection, &self.sql.fail, params)
    }

    pub(crate) fn block(self, id: MessageId, token: i64, error: &str) -> Result<bool> {
        let state = PendingState::Waiting.as_str();
        let params = (id.as_bytes(), self.group.as_str(), token, error, state);
        execute(self.connection, &self.sql.block, params)
    }

    pub(crate) fn release(self, lease: &Lease, reason: Option<&str>, delay: Duration) -> Result<bool> {
        let id = lease.id.as_bytes();
        let params = (id, self.group.as_str(), lease.token, millis(delay), reason);
        execute(self.connection, &self.sql.release, params)
    }

    pub(crate) fn find_postponed(self, reason: &str, from: SystemTime, limit: u32) -> Result<Vec<Postponed>> {
        let params = (self.group.as_str(), reason, to_ticks(from, MILLISECOND), limit);
        query(self.connection, &self.sql.find_postponed, params, |row| {
            let (position, token, available_at) = row.try_into()?;
            let due = from_ticks(available_at, MILLISECOND);
            Ok(Postponed { position, token, due })
        })
    }

    pub(crate) fn bring_forward(self, postponed: &[Postponed]) -> Result<()> {
        for Postponed { position, token, .. } in postponed {
            execute(self.connection, &self.sql.bring_forward, (position, token))?;
        }
        Ok(())
    }
}
