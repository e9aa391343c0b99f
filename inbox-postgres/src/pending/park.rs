//! Stores many messages with one statement.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Message, PendingMessage, PendingState, Result, duration_to_micros};
use serde_json::{Value, json};

use super::row::{stored_key, text, ticks};
use crate::driver::Pool;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// A statement is sent when its payloads have this many bytes. This bounds the memory of the client and the server.
const PORTION_BYTES: usize = 16 << 20;

/// A larger payload could not be backed up: a value has at most 1 GB, and a dump writes two digits per byte.
const MAX_PAYLOAD_BYTES: usize = 500_000_000;

impl<P: Pool> PostgresInbox<P> {
    /// Returns the ids of the messages that were stored.
    pub(super) async fn park_all(
        &self,
        tx: &mut PostgresTx<P>,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<HashSet<Uuid>> {
        let mut parked = HashSet::new();
        let mut portion = Portion::default();
        for (index, &(message, delay)) in messages.iter().enumerate() {
            portion.push(message, delay)?;
            if portion.payloads.len() >= PORTION_BYTES || index + 1 == messages.len() {
                parked.extend(
                    self.park_portion(tx, &message.group, std::mem::take(&mut portion))
                        .await?,
                );
            }
        }
        Ok(parked)
    }

    /// Runs the statement without a message, which still needs its privileges.
    pub(crate) async fn park_nothing(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<()> {
        self.park_portion(tx, group, Portion::default()).await.map(drop)
    }

    async fn park_portion(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, portion: Portion) -> Result<Vec<Uuid>> {
        let query = self
            .on_pending(&self.sql.pending.park, group)
            .bind(Value::Array(portion.rows).to_string())
            .bind(portion.payloads);
        let mut row = tx.row_with_identity(query).await?;
        self.shared.backlog.set_size(row.take(4)?);
        row.take(3)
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
    rows: Vec<Value>,
    payloads: Vec<u8>,
    /// The state of each key's last message, because the statement does not see the rows that it inserts.
    last_states: HashMap<String, PendingState>,
}

impl Portion {
    fn push(&mut self, pending: &PendingMessage, delay: Duration) -> Result<()> {
        let message = &pending.message;
        check_size(message)?;
        let is_dead = pending.state == PendingState::Dead;
        let key = pending.ordering_key.as_deref().map(stored_key);
        let previous_state = match &key {
            Some(key) if !is_dead => self.last_states.insert(key.clone(), pending.state),
            _ => None,
        };
        self.rows.push(json!({
            "event_id": message.id.to_string(),
            "state": pending.state.as_str(),
            "attempts": message.attempt,
            "token": message.token,
            "message_id": text(&message.original_id),
            "error": text(&pending.error),
            "subject": text(&message.subject),
            "origin": text(&message.origin),
            "ordering_key": key,
            "headers": message.headers.to_json(),
            "payload_start": self.payloads.len(),
            "payload_length": message.payload.len(),
            "delay": (!is_dead).then(|| duration_to_micros(delay)),
            "published_at": message.published_at.map(ticks),
            "previous_state": previous_state.map(PendingState::as_str),
        }));
        self.payloads.extend_from_slice(&message.payload);
        Ok(())
    }
}
