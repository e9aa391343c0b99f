//! Parks messages, that is, inserts them into the pending table, many per statement.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::Blocker;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Message, PendingMessage, PendingState, Result, duration_to_micros};

use super::PendingTable;
use super::row::{stored_key, text};
use super::sql::rows::parked_row;
use crate::connection::ticks;
use crate::driver::{Pool, Query};
use crate::transaction::PostgresTx;

/// A message, and the delay until it is due.
pub(crate) type Delayed<'m> = (&'m PendingMessage, Duration);

/// A batch is split into statements of about this many bytes, which bounds memory use on both the client and the
/// server.
const CHUNK_BYTES: usize = 16 << 20;

/// The approximate memory that one message's arguments use, in addition to its contents.
const ROW_BYTES: usize = 512;

/// The maximum payload size. Larger payloads couldn't be backed up: PostgreSQL limits a value to 1 GB, and a dump
/// writes two hex digits per byte.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 500_000_000;

/// The `text[]` arguments of `batch` in `sql/insert.sql`, each with the default that `batch_values` gives to the elements
/// that an array omits.
const PARKED_TEXTS: [(&str, &str); 16] = [
    ("state", "waiting"),
    ("attempts", "0"),
    ("token", "0"),
    ("message_id", ""),
    ("error", ""),
    ("subject", ""),
    ("origin", ""),
    ("ordering_key", ""),
    ("role", ""),
    ("headers", "[]"),
    ("payload_start", "0"),
    ("payload_length", "0"),
    ("delay", "0"),
    ("published_at", ""),
    ("lane", ""),
    ("notes", ""),
];

impl<P: Pool> PendingTable<'_, P> {
    /// Inserts messages into the pending table, and returns for each message whether it was stored.
    pub(crate) async fn park(&self, tx: &mut PostgresTx<P>, messages: &[Delayed<'_>]) -> Result<Vec<bool>> {
        let mut parked = HashSet::with_capacity(messages.len());
        for chunk in chunks(messages)? {
            parked.extend(self.park_chunk(tx, &chunk[0].0.group, chunk).await?);
        }
        let ids = messages.iter().map(|(pending, _)| pending.message.id.as_uuid());
        Ok(ids.map(|id| parked.contains(&id)).collect())
    }

    /// Inserts messages into the pending table with one statement, and returns the ids that were stored.
    ///
    /// The statement runs even if `messages` is empty. The readiness check relies on that to test our privileges.
    pub(crate) async fn park_chunk(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        messages: &[Delayed<'_>],
    ) -> Result<Vec<Uuid>> {
        let query = bind_all(self.group_query(&self.sql.insert.park, group), messages);
        let mut row = tx.row_with_identity(query).await?;
        self.state.size.set(row.take(parked_row::TABLE_SIZE)?);
        let parked: Vec<Uuid> = row.take(parked_row::IDS)?;
        if parked.len() < messages.len() && messages.iter().any(|(pending, _)| pending.ordering_key.is_some()) {
            // The insert flags a message `is_behind` if it follows another one with its ordering key, which hides it
            // from dequeues until its turn. But some message wasn't stored, so its followers could stay hidden forever.
            // Clear the flags.
            let clear = self.group_query(&self.sql.ordering.clear_hints, group);
            tx.rows(clear.set("ids", parked.clone())).await?;
        }
        Ok(parked)
    }
}

/// Splits messages into chunks of one statement each, preserving their order. Fails if any payload is too large.
pub(super) fn chunks<'s, 'm>(messages: &'s [Delayed<'m>]) -> Result<impl Iterator<Item = &'s [Delayed<'m>]>> {
    messages
        .iter()
        .try_for_each(|(pending, _)| check_size(&pending.message))?;
    let mut bytes = 0;
    Ok(messages.split_inclusive(move |(pending, _)| {
        bytes += ROW_BYTES + pending.message.size() + pending.error.len() + pending.notes.len();
        let is_full = bytes >= CHUNK_BYTES;
        if is_full {
            bytes = 0;
        }
        is_full
    }))
}

/// Binds the messages as one array per column, as the batch insert statements expect.
pub(super) fn bind_all<'q>(query: Query<'q>, messages: &[Delayed<'_>]) -> Query<'q> {
    let mut columns = Columns::default();
    let sizes = messages.iter().map(|(pending, _)| pending.message.payload.len());
    columns.payloads.reserve_exact(sizes.sum());
    for &(pending, delay) in messages {
        columns.push(pending, delay);
    }
    let query = query.set("ids", columns.ids).set("payloads", columns.payloads);
    let texts = PARKED_TEXTS.iter().zip(columns.texts);
    texts.fold(query, |query, ((name, _), column)| query.set(name, column))
}

pub(super) fn check_size(message: &Message) -> Result<()> {
    if message.payload.len() <= MAX_PAYLOAD_BYTES {
        return Ok(());
    }
    let why = format!(
        "message {} cannot be stored, because its payload has more than {MAX_PAYLOAD_BYTES} bytes; send a reference to \
         the data instead",
        message.id
    );
    Err(Error::new(ErrorKind::InvalidInput, why))
}

/// The messages of one batch insert, transposed into one array per column.
#[derive(Default)]
struct Columns {
    ids: Vec<Uuid>,
    payloads: Vec<u8>,
    texts: [Vec<String>; PARKED_TEXTS.len()],
    /// The ordering keys that already have a waiting message in this batch. Further waiting messages with these keys
    /// can't run yet, so we flag them `is_behind`, which makes dequeues skip them.
    waiting_keys: HashSet<String>,
}

impl Columns {
    fn push(&mut self, pending: &PendingMessage, delay: Duration) {
        let message = &pending.message;
        let is_dead = pending.state == PendingState::Dead;
        let key = pending.ordering_key.as_deref().map(stored_key);
        let (state, token) = Blocker::of(pending).map_or((pending.state, message.token), |row| (row.state, row.token));
        let role = match &key {
            None => "",
            Some(key) if state == PendingState::Waiting && !self.waiting_keys.insert(key.clone()) => "behind",
            Some(_) => "first",
        };
        let texts: [Cow<str>; PARKED_TEXTS.len()] = [
            state.as_str().into(),
            number(Some(message.attempt.into())),
            number(Some(token)),
            text(&message.original_id).into(),
            text(&pending.error).into(),
            text(&message.subject).into(),
            text(&message.origin).into(),
            key.unwrap_or_default().into(),
            role.into(),
            message.headers.to_json().into(),
            self.payloads.len().to_string().into(),
            message.payload.len().to_string().into(),
            number((!is_dead).then(|| duration_to_micros(delay))),
            number(message.published_at.map(ticks)),
            text(&pending.lane).into(),
            text(&pending.notes).into(),
        ];
        for ((column, text), (_, default_value)) in self.texts.iter_mut().zip(texts).zip(PARKED_TEXTS) {
            // Avoid `!=`, which is slow for empty strings on some CPUs: it passes their dangling pointers to `memcmp`.
            if !text.bytes().eq(default_value.bytes()) {
                column.resize_with(self.ids.len(), || default_value.into());
                column.push(text.into_owned());
            }
        }
        self.ids.push(message.id.as_uuid());
        self.payloads.extend_from_slice(&message.payload);
    }
}

fn number(number: Option<i64>) -> Cow<'static, str> {
    match number {
        None => "".into(),
        Some(0) => "0".into(),
        Some(number) => number.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::PARKED_TEXTS;

    #[test]
    fn statements_restore_the_defaults_that_an_array_omits() {
        for (name, default) in PARKED_TEXTS {
            let restored = format!("coalesce({name}, '{default}')");
            assert!(include_str!("sql/insert.sql").contains(&restored), "{restored}");
        }
    }
}
