//! [`Traces`]: what a transaction writes only for the case that a handler commits it.
//!
//! A handler needs the session for that. So the store writes the traces whenever it lends the session, and erases them
//! just before its own commit. If they are stored, they tell what has happened, even if the process has died.
//!
//! - The record of a claimed message is marked as *unfinished*, until the message is parked.
//! - A message that was taken from the store is kept as a dead letter, because no broker delivers it again.

use std::collections::{HashMap, HashSet};
use std::mem;

use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use mongodb::bson::{Document, doc};

use crate::error::During;
use crate::pending::row::{Row, Stage};
use crate::record::{IDS_PER_COMMAND, some, some_records};
use crate::schema::by_id;
use crate::work::{self, Owner, Work};

const ACTION: &str = "guard the messages against a handler's commit";

/// The messages that a transaction counts as processed once it is committed.
#[derive(Default)]
pub(crate) struct Traces {
    /// Their records have no mark yet.
    claimed: HashSet<Key>,
    marked: HashSet<Key>,
    /// Their rows are deleted, and had these tokens.
    settled: HashMap<Key, i64>,
    dead_letters: HashSet<Key>,
}

fn by_group<'k>(keys: impl IntoIterator<Item = &'k Key>) -> HashMap<ConsumerGroup, Vec<MessageId>> {
    let mut groups: HashMap<ConsumerGroup, Vec<MessageId>> = HashMap::new();
    for key in keys {
        groups.entry(key.group().clone()).or_default().push(key.id());
    }
    groups
}

fn unmark() -> Document {
    doc! { "$unset": { "unfinished": true } }
}

fn lost() -> Error {
    let message = "the transaction has lost a message that it has taken from the store; run it again";
    Error::new(ErrorKind::Conflict, message)
}

fn committed_early() -> String {
    let message = "a handler has committed the transaction of this message too early, so all, some or none of its \
                   effects are stored; remove the handler's call of `commit_transaction`";
    let error = Error::new(ErrorKind::TransactionEnded, message);
    error.with_possible_effects().stored_text()
}

impl Work<'_, '_> {
    /// Returns `None` in the caller's transaction, whose commit is never too early.
    fn traces(&mut self) -> Option<&mut Traces> {
        match &mut self.owner {
            Owner::Store { traces, .. } => Some(traces),
            Owner::Caller => None,
        }
    }

    pub(crate) fn has_claimed(&mut self, group: &ConsumerGroup, id: MessageId) {
        if let Some(traces) = self.traces() {
            traces.claimed.insert(Key::new(group.clone(), id));
        }
    }

    pub(crate) fn has_settled(&mut self, group: &ConsumerGroup, id: MessageId, token: i64) {
        if let Some(traces) = self.traces() {
            traces.settled.insert(Key::new(group.clone(), id), token);
        }
    }

    /// Returns whether the row of a message is only a trace, because the transaction has settled it.
    pub(crate) fn is_trace(&mut self, key: &Key) -> bool {
        self.traces().is_some_and(|traces| traces.dead_letters.contains(key))
    }

    /// Notes that messages are pending now, so that they cannot be lost. This ends the mark of whoever has left one.
    pub(crate) async fn has_parked(&mut self, group: &ConsumerGroup, mut ids: Vec<MessageId>) -> Result<()> {
        if let Some(traces) = self.traces() {
            // Usually the transaction has just written the record, and knows that it has no mark.
            ids.retain(|id| {
                let key = Key::new(group.clone(), *id);
                traces.dead_letters.remove(&key);
                let was_settled = traces.settled.remove(&key).is_some();
                !(traces.claimed.remove(&key) || was_settled)
            });
            self.change_records(group, &ids, &unmark()).await?;
        }
        Ok(())
    }

    /// Writes the traces that are still missing. After an error, the transaction must not be committed.
    pub(crate) async fn write_traces(&mut self) -> Result<()> {
        let Some(traces) = self.traces() else { return Ok(()) };
        let (claimed, settled) = (mem::take(&mut traces.claimed), mem::take(&mut traces.settled));
        traces.marked.extend(claimed.iter().cloned());
        traces.dead_letters.extend(settled.keys().cloned());
        let mark = doc! { "$set": { "unfinished": true } };
        for (group, ids) in by_group(&claimed) {
            self.change_records(&group, &ids, &mark).await?;
        }
        for (group, ids) in by_group(settled.keys()) {
            for ids in ids.chunks(IDS_PER_COMMAND) {
                self.restore_as_dead_letters(&group, ids, &settled).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn erase_traces(&mut self) -> Result<()> {
        let traces = self.traces().map(mem::take).unwrap_or_default();
        for (group, ids) in by_group(&traces.marked) {
            self.change_records(&group, &ids, &unmark()).await?;
        }
        for (group, ids) in by_group(&traces.dead_letters) {
            for ids in ids.chunks(IDS_PER_COMMAND) {
                let mut filter = some(&group, ids);
                filter.insert("state", Stage::Dead);
                let delete = self.store.0.pending.delete_many(filter).hint(by_id());
                let deleted = delete.session(&mut *self.session).await.during(ACTION)?;
                // Without a witness, only this shows that a handler has aborted and begun again.
                if deleted.deleted_count < ids.len() as u64 {
                    return Err(lost());
                }
            }
        }
        Ok(())
    }

    async fn change_records(&mut self, group: &ConsumerGroup, ids: &[MessageId], change: &Document) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let update = self
                .store
                .0
                .records
                .update_many(some_records(group, ids), change.clone());
            update.hint(by_id()).session(&mut *self.session).await.during(ACTION)?;
        }
        Ok(())
    }

    /// Outside the transaction, the deleted rows still exist, and nobody can change them while it is open.
    async fn restore_as_dead_letters(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        tokens: &HashMap<Key, i64>,
    ) -> Result<()> {
        let pending = &self.store.0.pending;
        let rows = work::read(pending, by_id(), vec![doc! { "$match": some(group, ids) }]);
        let mut rows: Vec<Row> = rows.await.during(ACTION)?;
        rows.retain(|row| tokens.get(&Key::new(group.clone(), row.id())) == Some(&row.token));
        if rows.len() < ids.len() {
            return Err(lost());
        }
        let error = committed_early();
        for row in &mut rows {
            row.give_up(&error);
        }
        let pending = pending.clone_with_type::<Row>();
        let insert = pending.insert_many(rows);
        insert.session(&mut *self.session).await.during(ACTION).map(drop)
    }
}
