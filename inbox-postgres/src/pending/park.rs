//! Stores many messages with one statement.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::Blocker;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Message, PendingMessage, PendingState, Result, duration_to_micros};

use super::row::{stored_key, text, ticks};
use crate::connection::{one, rows};
use crate::driver::{Connection, Pool};
use crate::identity::Identity;
use crate::sql::PARKED_TEXTS;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// A statement is sent when its messages have this many bytes. This bounds the memory of the client and the server.
const PORTION_BYTES: usize = 16 << 20;

/// A larger payload could not be backed up: a value has at most 1 GB, and a dump writes two digits per byte.
const MAX_PAYLOAD_BYTES: usize = 500_000_000;

impl<P: Pool> PostgresInbox<P> {
    /// Returns the ids of the messages that were stored.
    pub(super) async fn park_all<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<HashSet<Uuid>> {
        let mut parked = HashSet::with_capacity(messages.len());
        let mut portion = Portion::default();
        for (index, &(message, delay)) in messages.iter().enumerate() {
            portion.push(message, delay)?;
            if portion.bytes >= PORTION_BYTES || index + 1 == messages.len() {
                let portion = std::mem::take(&mut portion);
                parked.extend(self.park_portion(conn, identity, &message.group, portion).await?);
            }
        }
        Ok(parked)
    }

    /// Runs the statement without a message, which still needs its privileges.
    pub(crate) async fn park_nothing(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<()> {
        let (conn, identity) = tx.parts();
        let parked = self.park_portion(conn, identity, group, Portion::default()).await;
        tx.close_if_broken(parked.map(drop))
    }

    async fn park_portion<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        group: &ConsumerGroup,
        portion: Portion,
    ) -> Result<Vec<Uuid>> {
        let count = portion.ids.len();
        let mut query = self
            .on_pending(&self.sql.pending.park, group)
            .bind(portion.ids)
            .bind(portion.payloads);
        query.arguments.extend(portion.texts.map(Into::into));
        let mut row = one(rows(conn, query).await?)?;
        Identity::remember(identity, &mut row)?;
        self.shared.backlog.set_size(row.take(4)?);
        let parked: Vec<Uuid> = row.take(3)?;
        if parked.len() < count && !portion.waiting_keys.is_empty() {
            // Others may have got their hint behind a message that was refused.
            rows(
                conn,
                self.on_pending(&self.sql.pending.clear_hints, group)
                    .bind(parked.clone()),
            )
            .await?;
        }
        Ok(parked)
    }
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

/// The arguments of one statement.
#[derive(Default)]
struct Portion {
    ids: Vec<Uuid>,
    payloads: Vec<u8>,
    texts: [Vec<String>; PARKED_TEXTS.len()],
    /// About the memory that the arguments take.
    bytes: usize,
    /// The keys that have a waiting message in this statement. Their later messages get the hint `is_behind`.
    waiting_keys: HashSet<String>,
}

impl Portion {
    fn push(&mut self, pending: &PendingMessage, delay: Duration) -> Result<()> {
        let message = &pending.message;
        check_size(message)?;
        let is_dead = pending.state == PendingState::Dead;
        let key = pending.ordering_key.as_deref().map(stored_key);
        let (state, token) = Blocker::of(pending).map_or((pending.state, message.token), |row| (row.state, row.token));
        let role = match &key {
            None => "",
            Some(key) if state == PendingState::Waiting && !self.waiting_keys.insert(key.clone()) => "behind",
            Some(_) => "first",
        };
        let number = |number: Option<i64>| number.map(|number| number.to_string()).unwrap_or_default();
        let texts: [String; PARKED_TEXTS.len()] = [
            state.as_str().into(),
            message.attempt.to_string(),
            token.to_string(),
            text(&message.original_id),
            text(&pending.error),
            text(&message.subject),
            text(&message.origin),
            key.unwrap_or_default(),
            role.into(),
            message.headers.to_json(),
            self.payloads.len().to_string(),
            message.payload.len().to_string(),
            number((!is_dead).then(|| duration_to_micros(delay))),
            number(message.published_at.map(ticks)),
        ];
        for (column, text) in self.texts.iter_mut().zip(texts) {
            self.bytes += size_of::<String>() + text.len();
            column.push(text);
        }
        self.ids.push(message.id.as_uuid());
        self.payloads.extend_from_slice(&message.payload);
        self.bytes += message.payload.len();
        Ok(())
    }
}
