//! Converts between pending messages and their rows.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{
    BoxError, ConsumerGroup, Headers, Message, MessageId, PendingMessage, PendingState, duration_to_ticks, from_ticks,
    to_ticks,
};
use rusqlite::Row;
use rusqlite::types::Type;

use super::sql::NEVER;
use crate::schema::MILLISECOND;

/// Converts a duration to milliseconds, clamped to 100 years so that adding it to the current time cannot overflow.
pub(crate) fn millis(duration: Duration) -> i64 {
    duration_to_ticks(duration, MILLISECOND)
}

/// Returns a new fencing token for a lease: the current time in microseconds.
///
/// A message's row can be deleted and inserted again, so a counter in the row could repeat an old token. The time
/// exceeds the token of any deleted row. We use the system clock, because SQLite's is not precise enough.
pub(crate) fn new_token() -> i64 {
    to_ticks(SystemTime::now(), Duration::from_micros(1))
}

pub(crate) fn read_id(row: &Row<'_>) -> rusqlite::Result<MessageId> {
    MessageId::from_uuid(Uuid::from_bytes(row.get("event_id")?)).map_err(unreadable)
}

pub(crate) fn read_state(row: &Row<'_>) -> rusqlite::Result<PendingState> {
    let state: String = row.get("state")?;
    PendingState::from_name(&state).ok_or_else(|| unreadable(format!("unknown state {state}")))
}

/// Reads a pending message without headers and payload.
pub(crate) fn read(row: &Row<'_>, group: &ConsumerGroup) -> rusqlite::Result<PendingMessage> {
    let time = |column| {
        let time: rusqlite::Result<Option<i64>> = row.get(column);
        time.map(|time| time.and_then(|time| from_ticks(time, MILLISECOND)))
    };
    let mut message = Message::new(read_id(row)?, []);
    message.original_id = row.get("message_id")?;
    message.subject = row.get("subject")?;
    message.origin = row.get("origin")?;
    message.published_at = time("published_at")?;
    message.attempt = row.get("attempts")?;
    message.token = row.get("token")?;
    let mut pending = PendingMessage::new(group.clone(), message, read_state(row)?);
    pending.ordering_key = row.get("ordering_key")?;
    pending.error = row.get("error")?;
    pending.lane = row.get("lane")?;
    pending.notes = row.get("notes")?;
    pending.created_at = time("created_at")?.unwrap_or(SystemTime::UNIX_EPOCH);
    if row.get::<_, Option<i64>>("available_at")? == Some(NEVER) {
        pending.state = PendingState::Dead;
        pending.blocks_key = true;
    } else {
        pending.available_at = time("available_at")?;
    }
    Ok(pending)
}

pub(crate) fn read_with_content(row: &Row<'_>, group: &ConsumerGroup) -> rusqlite::Result<PendingMessage> {
    let mut pending = read(row, group)?;
    pending.message.headers = Headers::from_json(&row.get::<_, String>("headers")?).map_err(unreadable)?;
    pending.message.payload = row.get("payload")?;
    Ok(pending)
}

/// Creates the error for a row with invalid values, which another application must have written.
fn unreadable(error: impl Into<BoxError>) -> rusqlite::Error {
    rusqlite::Error::FromSqlConversionFailure(0, Type::Text, error.into())
}
