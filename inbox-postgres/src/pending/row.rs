//! Converts between pending messages and table rows.

use std::time::{Duration, SystemTime};

use inbox_core::{
    ConsumerGroup, Headers, Message, MessageId, PendingMessage, PendingState, Result, duration_to_micros,
    stored_ordering_key,
};

use super::sql::rows::message_row;
use crate::connection::{ticks, time};
use crate::driver::{Query, Row};

/// Replaces NUL characters, because PostgreSQL cannot store them.
pub(super) fn text(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Returns the stored form of an ordering key: without NUL characters, and shortened if it is too long for the index.
pub(super) fn stored_key(key: &str) -> String {
    stored_ordering_key(&text(key)).into_owned()
}

pub(super) fn state(row: &mut Row, column: usize) -> Result<PendingState> {
    // The table's CHECK constraint only allows valid state names, so the fallback is never used.
    let name: String = row.take(column)?;
    Ok(PendingState::from_name(&name).unwrap_or(PendingState::Dead))
}

/// Reads a row that begins with a [`message_row`].
pub(super) fn read(mut row: Row, group: &ConsumerGroup) -> Result<PendingMessage> {
    let mut message = Message::new(
        MessageId::from_uuid(row.take(message_row::ID)?)?,
        row.take::<Vec<u8>>(message_row::PAYLOAD)?,
    );
    message.attempt = attempt(row.take(message_row::ATTEMPTS)?);
    message.token = row.take(message_row::TOKEN)?;
    message.original_id = row.take(message_row::ORIGINAL_ID)?;
    message.subject = row.take(message_row::SUBJECT)?;
    message.origin = row.take(message_row::ORIGIN)?;
    message.published_at = time(&mut row, message_row::PUBLISHED_AT)?;
    message.headers = Headers::from_json(&row.take::<String>(message_row::HEADERS)?)?;
    let mut pending = PendingMessage::new(group.clone(), message, state(&mut row, message_row::STATE)?);
    pending.error = row.take(message_row::ERROR)?;
    pending.ordering_key = row.take(message_row::ORDERING_KEY)?;
    pending.lane = row.take(message_row::LANE)?;
    pending.notes = row.take(message_row::NOTES)?;
    pending.created_at = time(&mut row, message_row::CREATED_AT)?.unwrap_or(SystemTime::UNIX_EPOCH);
    pending.available_at = time(&mut row, message_row::AVAILABLE_AT)?;
    if matches!(pending.state, PendingState::Waiting | PendingState::Running) && pending.available_at.is_none() {
        pending.state = PendingState::Dead;
        pending.blocks_key = true;
    }
    Ok(pending)
}

pub(super) fn attempt(attempts: i64) -> u32 {
    u32::try_from(attempts.max(0)).unwrap_or(u32::MAX)
}

/// Binds the columns of a message that is inserted by itself.
pub(super) fn bind_message<'q>(query: Query<'q>, pending: &'q PendingMessage, delay: Duration) -> Query<'q> {
    let message = &pending.message;
    query
        .set("id", message.id.as_uuid())
        .set("message_id", text(&message.original_id))
        .set("subject", text(&message.subject))
        .set("origin", text(&message.origin))
        .set("headers", message.headers.to_json())
        .set("payload", &message.payload[..])
        .set("published_at", message.published_at.map(ticks))
        .set("delay", duration_to_micros(delay))
        .set("lane", text(&pending.lane))
        .set("notes", text(&pending.notes))
}
