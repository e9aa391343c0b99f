//! Reads rows of the table of pending messages.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, Headers, Message, MessageId, PendingMessage, PendingState, Result, from_ticks, to_ticks,
};
use sqlx::mysql::MySqlRow;

use crate::script::get;
use crate::sql::Cursor;
use crate::tx::MySqlTx;

pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

/// What decides when it is a pending message's turn.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) id: Uuid,
    pub(crate) ordering_key: Option<Vec<u8>>,
    /// As it is stored: a dead letter that blocks its key is waiting or running, and never due.
    pub(crate) state: PendingState,
    pub(crate) is_behind: bool,
    pub(crate) cursor: Cursor,
    /// Zero if the message is due.
    pub(crate) due_in: Duration,
}

impl Entry {
    /// Runs queries that select entries, in one round trip.
    pub(crate) async fn select(tx: &mut MySqlTx, queries: Vec<String>) -> Result<Vec<Self>> {
        tx.script(queries).await?.rows.iter().map(Self::read).collect()
    }

    pub(crate) fn read(row: &MySqlRow) -> Result<Self> {
        let due_in: Option<i64> = get(row, 6)?;
        Ok(Self {
            id: get(row, 0)?,
            ordering_key: get(row, 1)?,
            state: state(row, 2)?,
            is_behind: get(row, 3)?,
            cursor: Cursor {
                available_at: get::<Option<i64>>(row, 4)?.unwrap_or_default(),
                position: get(row, 5)?,
            },
            due_in: due_in.map_or(Duration::MAX, |micros| {
                Duration::from_micros(micros.max(0).unsigned_abs())
            }),
        })
    }

    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.ordering_key.as_deref()
    }

    pub(crate) const fn is_due(&self) -> bool {
        self.due_in.is_zero()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.state == PendingState::Waiting
    }
}

pub(crate) fn ids<'e>(entries: impl IntoIterator<Item = &'e Entry>) -> Vec<Uuid> {
    entries.into_iter().map(|entry| entry.id).collect()
}

/// Converts a time to microseconds since 1970. Limits it to the years 1 to 9999, which the server can represent.
pub(crate) fn ticks(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND).clamp(-62_135_596_800_000_000, 253_402_300_799_999_999)
}

pub(crate) fn state(row: &MySqlRow, column: usize) -> Result<PendingState> {
    // The column's type allows only valid names.
    Ok(PendingState::from_name(get(row, column)?).unwrap_or(PendingState::Dead))
}

/// Reads a whole message.
pub(crate) fn message(row: &MySqlRow, group: &ConsumerGroup) -> Result<PendingMessage> {
    let time = |column| -> Result<_> {
        let ticks: Option<i64> = get(row, column)?;
        Ok(ticks.and_then(|ticks| from_ticks(ticks, MICROSECOND)))
    };
    let mut message = Message::new(MessageId::from_uuid(get(row, 0)?)?, get::<Vec<u8>>(row, 13)?);
    message.attempt = u32::try_from(get::<i64>(row, 2)?.max(0)).unwrap_or(u32::MAX);
    message.token = get(row, 3)?;
    message.original_id = get(row, 4)?;
    message.subject = get(row, 6)?;
    message.origin = get(row, 7)?;
    message.published_at = time(9)?;
    message.headers = Headers::from_json(get(row, 12)?)?;
    let mut pending = PendingMessage::new(group.clone(), message, state(row, 1)?);
    pending.error = get(row, 5)?;
    let ordering_key: Option<Vec<u8>> = get(row, 8)?;
    pending.ordering_key = ordering_key.map(|key| String::from_utf8_lossy(&key).into_owned());
    pending.created_at = time(10)?.unwrap_or(SystemTime::UNIX_EPOCH);
    pending.available_at = time(11)?;
    if matches!(pending.state, PendingState::Waiting | PendingState::Running) && pending.available_at.is_none() {
        (pending.state, pending.blocks_key) = (PendingState::Dead, true);
    }
    Ok(pending)
}
