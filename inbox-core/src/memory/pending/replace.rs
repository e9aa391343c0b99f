//! Replaces and deletes pending messages in a transaction.

use super::{Row, time_after};
use crate::memory::{MemoryTx, State, TxNumber};
use crate::message::Key;
use crate::store::types::{Due, PendingMessage, PendingState};

impl State {
    /// Replaces or deletes a pending message in `tx`, and returns the previous message. If another transaction has
    /// locked the key, returns that transaction's number as the error.
    pub(super) fn replace<W>(
        &mut self,
        tx: &mut MemoryTx<W>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>, TxNumber> {
        let holders = [
            self.pending.get(key).and_then(|row| row.locked_by),
            self.replacing.get(key).copied(),
        ];
        if let Some(holder) = holders.into_iter().flatten().find(|holder| *holder != tx.number) {
            return Err(holder);
        }
        let current = tx.pending.get(key).map_or(self.pending.get(key), Option::as_ref);
        let previous = current.map(|row| row.message.clone());
        let previous = previous.filter(|previous| previous.state != PendingState::Leased);
        if previous.is_none() && new.is_none() {
            return Ok(None);
        }
        if let Some(row) = self.pending.get_mut(key) {
            row.locked_by = Some(tx.number);
        }
        self.replacing.insert(key.clone(), tx.number);
        self.last_position += 1;
        let now = self.now();
        let row = new.map(|(message, due)| Row {
            message: PendingMessage {
                created_at: now,
                available_at: Some(time_after(now, due.delay(now))),
                ..message.clone()
            },
            position: self.last_position,
            locked_by: None,
        });
        tx.pending.insert(key.clone(), row);
        Ok(previous)
    }
}
