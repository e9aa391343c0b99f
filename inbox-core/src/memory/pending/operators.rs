//! Reads and changes pending messages for operators.

use super::Row;
use crate::error::Result;
use crate::memory::{MemoryInbox, NO_TX, State, TxNumber};
use crate::message::{ConsumerGroup, Headers, Key};
use crate::store::types::{PendingChange, PendingMessage, Revision, ScanPage, Scanned};

impl State {
    pub(super) fn scan(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Vec<Scanned> {
        // Sort by queue position, then by message id. Positions can tie, because a row that only holds a lease is in no
        // queue and always has position 0.
        let order = |row: &Row| (i64::try_from(row.position).unwrap_or(i64::MAX), row.message.message.id);
        let after = page.after.map(|last| (last.position, last.pending.message.id));
        let mut rows: Vec<&Row> = self
            .pending
            .values()
            .filter(|row| row.message.group == *group && page.state.is_none_or(|state| state == row.message.state))
            .filter(|row| Some(order(row)) > after)
            .collect();
        rows.sort_by_cached_key(|row| order(row));
        let scanned = rows.into_iter().take(page.limit as usize).map(|row| {
            let is_whole = row.message.message.size() < page.whole_below as usize;
            let pending = if is_whole {
                row.message.clone()
            } else {
                without_content(&row.message)
            };
            Scanned {
                pending,
                is_whole,
                position: order(row).0,
            }
        });
        scanned.collect()
    }

    /// Applies an operator's `change` if it is allowed and `predicate` accepts the message, and returns the changed
    /// message. If a transaction has locked the row, returns that transaction's number as the error.
    fn change(
        &mut self,
        key: &Key,
        change: PendingChange,
        predicate: impl Fn(&PendingMessage) -> bool,
    ) -> Result<Option<&mut PendingMessage>, TxNumber> {
        let now = self.now();
        let row = self.pending.get_mut(key);
        let Some(row) = row.filter(|row| change.applies_to(&row.message) && predicate(&row.message)) else {
            return Ok(None);
        };
        if let Some(holder) = row.locked_by {
            return Err(holder);
        }
        let pending = &mut row.message;
        pending.state = change.result();
        pending.blocks_key = false;
        pending.available_at = (change != PendingChange::Restore).then_some(now);
        if change == PendingChange::Retry {
            pending.message.attempt = 0;
        }
        Ok(Some(pending))
    }
}

pub(super) async fn change_batch<W: Send + 'static>(
    store: &MemoryInbox<W>,
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let mut changed = Vec::with_capacity(messages.len());
    for seen in messages {
        let key = Key::new(group.clone(), seen.id);
        let is_same = |current: &PendingMessage| seen.matches(current.state, current.message.token);
        let is_changed = store.wait_for(NO_TX, |state| Ok(state.change(&key, change, is_same)?.is_some()));
        changed.push(is_changed.await?);
    }
    Ok(changed)
}

pub(super) async fn repair<W: Send + 'static>(store: &MemoryInbox<W>, repaired: &PendingMessage) -> Result<bool> {
    let is_same =
        |current: &PendingMessage| (current.state, current.message.token) == (repaired.state, repaired.message.token);
    let repair = |state: &mut State| {
        let token = state.next_token();
        let Some(pending) = state.change(&repaired.key(), PendingChange::Retry, is_same)? else {
            return Ok(false);
        };
        pending.message.token = token;
        pending.message.headers.clone_from(&repaired.message.headers);
        pending.message.payload.clone_from(&repaired.message.payload);
        Ok(true)
    };
    store.wait_for(NO_TX, repair).await
}

pub(super) fn without_content(pending: &PendingMessage) -> PendingMessage {
    let mut pending = pending.clone();
    pending.message.headers = Headers::new();
    pending.message.payload = Vec::new();
    pending
}
