//! Decodes rows of the pending table.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Headers, Message, MessageId, PendingMessage, PendingState, Result, from_ticks};
use sqlx::mysql::MySqlRow;

use super::sql::queue::Cursor;
use crate::connection::script::{columns, get};
use crate::schema::fragments::MICROSECOND;
use crate::transaction::MySqlTx;

// Column indexes in queries that select a whole message.
const ID: usize = 0;
const STATE: usize = 1;
const ATTEMPTS: usize = 2;
const TOKEN: usize = 3;
const ORIGINAL_ID: usize = 4;
const ERROR: usize = 5;
const SUBJECT: usize = 6;
const ORIGIN: usize = 7;
const ORDERING_KEY: usize = 8;
const PUBLISHED_AT: usize = 9;
const CREATED_AT: usize = 10;
const AVAILABLE_AT: usize = 11;
const LANE: usize = 12;
const NOTES: usize = 13;
const HEADERS: usize = 14;
const PAYLOAD: usize = 15;

// Extra columns returned by `Statements::remove`.
pub(super) const POSITION: usize = 16;
pub(super) const SERVER_TIME: usize = 17;

// Extra columns returned by `Statements::scan`.
pub(super) const IS_WHOLE: usize = 16;
pub(super) const SCAN_POSITION: usize = 17;

type EntryColumns<'r> = (
    Uuid,
    Option<Vec<u8>>,
    &'r str,
    bool,
    Option<i64>,
    i64,
    Option<i64>,
    Vec<u8>,
);

/// The scheduling columns of a pending message, which determine when it can be dequeued.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) id: Uuid,
    pub(crate) ordering_key: Option<Vec<u8>>,
    /// The raw `state` column. A dead letter that holds up later messages with its ordering key appears here as waiting
    /// or running. It has no due time, so it is never dequeued.
    pub(crate) state: PendingState,
    pub(crate) lane: Vec<u8>,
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
        let (id, ordering_key, name, is_behind, available_at, position, due_in, lane) = columns::<EntryColumns>(row)?;
        Ok(Self {
            id,
            ordering_key,
            state: state(name),
            lane,
            is_behind,
            cursor: Cursor {
                available_at: available_at.unwrap_or_default(),
                position,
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

pub(crate) fn state(name: &str) -> PendingState {
    // The column is an ENUM of valid names, so the fallback is never used.
    PendingState::from_name(name).unwrap_or(PendingState::Dead)
}

/// Reads a whole message.
pub(crate) fn message(row: &MySqlRow, group: &ConsumerGroup) -> Result<PendingMessage> {
    let time = |column| -> Result<_> {
        let ticks: Option<i64> = get(row, column)?;
        Ok(ticks.and_then(|ticks| from_ticks(ticks, MICROSECOND)))
    };
    let mut message = Message::new(MessageId::from_uuid(get(row, ID)?)?, get::<Vec<u8>>(row, PAYLOAD)?);
    message.attempt = u32::try_from(get::<i64>(row, ATTEMPTS)?.max(0)).unwrap_or(u32::MAX);
    message.token = get(row, TOKEN)?;
    message.original_id = get(row, ORIGINAL_ID)?;
    message.subject = get(row, SUBJECT)?;
    message.origin = get(row, ORIGIN)?;
    message.published_at = time(PUBLISHED_AT)?;
    message.headers = Headers::from_json(get(row, HEADERS)?)?;
    let mut pending = PendingMessage::new(group.clone(), message, state(get(row, STATE)?));
    pending.error = get(row, ERROR)?;
    pending.lane = String::from_utf8_lossy(get(row, LANE)?).into_owned();
    pending.notes = get(row, NOTES)?;
    let ordering_key: Option<Vec<u8>> = get(row, ORDERING_KEY)?;
    pending.ordering_key = ordering_key.map(|key| String::from_utf8_lossy(&key).into_owned());
    pending.created_at = time(CREATED_AT)?.unwrap_or(SystemTime::UNIX_EPOCH);
    pending.available_at = time(AVAILABLE_AT)?;
    if matches!(pending.state, PendingState::Waiting | PendingState::Running) && pending.available_at.is_none() {
        pending.state = PendingState::Dead;
        pending.blocks_key = true;
    }
    Ok(pending)
}
