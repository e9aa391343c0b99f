//! [`EarlyCommitMarkers`]: temporary writes that persist only if a handler commits the store's transaction itself.
//!
//! A handler can only commit through the session. The store therefore writes the markers whenever it hands out the
//! session, and removes them just before its own commit. A committed marker is evidence of an early commit, even if the
//! process crashed afterward. There are two kinds:
//!
//! - The record of a claimed message gets the `unfinished` flag, which stays until the message is parked.
//! - A message that was dequeued from the store is reinserted as a dead letter, because no broker will redeliver it.

use std::collections::{HashMap, HashSet};
use std::mem;

use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use mongodb::bson::{Document, doc};

use super::early_end::Sentinel;
use super::ops::TxOps;
use crate::connection::read;
use crate::error::During;
use crate::schema::BY_ID;
use crate::schema::record::{IDS_PER_COMMAND, Stamp, ids_filter, records_filter};
use crate::schema::row::{Row, Stage};

const ACTION: &str = "guard the messages against a handler's commit";

/// Tracks the messages that a commit would count as processed, and which of them already have an early-commit marker.
#[derive(Default)]
pub(crate) struct EarlyCommitMarkers {
    pub(crate) stamp: Stamp,
    pub(super) sentinel: Option<Sentinel>,
    /// Claimed messages whose records do not have the `unfinished` flag yet.
    claimed: HashSet<Key>,
    marked: HashSet<Key>,
    /// Messages whose pending rows this transaction deleted, with the fencing token of each row.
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

fn lost_message() -> Error {
    let message = "the transaction has lost a message that it has taken from the store; run it again";
    Error::new(ErrorKind::Conflict, message)
}

fn early_commit_text() -> String {
    let message = "a handler has committed the transaction of this message too early, so all, some or none of its \
                   effects are stored; remove the handler's call of `commit_transaction`";
    let error = Error::new(ErrorKind::TransactionEnded, message);
    error.with_possible_effects().stored_text()
}

impl TxOps<'_, '_> {
    pub(crate) fn stamp(&self) -> Stamp {
        self.markers
            .as_ref()
            .map_or_else(Stamp::default, |markers| markers.stamp)
    }

    /// Notes that this transaction has stamped a message's record. The first such record becomes the [`Sentinel`].
    pub(crate) fn track_written(&mut self, group: &ConsumerGroup, id: MessageId) {
        if let Some(EarlyCommitMarkers { stamp, sentinel, .. }) = self.markers {
            sentinel.get_or_insert_with(|| Sentinel::new(&self.conn.records, &Key::new(group.clone(), id), *stamp));
        }
    }

    pub(crate) fn track_claimed(&mut self, group: &ConsumerGroup, id: MessageId) {
        if let Some(markers) = &mut self.markers {
            markers.claimed.insert(Key::new(group.clone(), id));
        }
    }

    pub(crate) fn track_settled(&mut self, group: &ConsumerGroup, id: MessageId, token: i64) {
        if let Some(markers) = &mut self.markers {
            markers.settled.insert(Key::new(group.clone(), id), token);
        }
    }

    /// Returns whether a message's pending row is only an early-commit marker, written in place of the row that this
    /// transaction deleted.
    pub(crate) fn is_marker(&self, key: &Key) -> bool {
        matches!(&self.markers, Some(markers) if markers.dead_letters.contains(key))
    }

    /// Stops tracking messages that this transaction has parked, because their pending rows keep them from being lost.
    /// Also clears the `unfinished` flag on their records, whichever transaction set it.
    pub(crate) async fn track_parked(&mut self, group: &ConsumerGroup, mut ids: Vec<MessageId>) -> Result<()> {
        if let Some(markers) = &mut self.markers {
            // Skip the update in the common case: this transaction just wrote the record and has not flagged it.
            ids.retain(|id| {
                let key = Key::new(group.clone(), *id);
                markers.dead_letters.remove(&key);
                let was_settled = markers.settled.remove(&key).is_some();
                !(markers.claimed.remove(&key) || was_settled)
            });
            self.change_records(group, &ids, &unmark()).await?;
        }
        Ok(())
    }

    /// Writes markers for the tracked messages that have none yet. If this fails, the transaction must not be
    /// committed.
    pub(crate) async fn write_markers(&mut self) -> Result<()> {
        let Some(markers) = &mut self.markers else {
            return Ok(());
        };
        let claimed = mem::take(&mut markers.claimed);
        let settled = mem::take(&mut markers.settled);
        markers.marked.extend(claimed.iter().cloned());
        markers.dead_letters.extend(settled.keys().cloned());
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

    pub(crate) async fn remove_markers(&mut self) -> Result<()> {
        let Some(markers) = &mut self.markers else {
            return Ok(());
        };
        let dead_letters = by_group(&markers.dead_letters);
        for (group, ids) in by_group(&markers.marked) {
            self.change_records(&group, &ids, &unmark()).await?;
        }
        for (group, ids) in dead_letters {
            for ids in ids.chunks(IDS_PER_COMMAND) {
                let mut filter = ids_filter(&group, ids);
                filter.insert("state", Stage::Dead);
                let delete = self.conn.pending.delete_many(filter).hint(BY_ID.hint());
                let deleted = delete.session(&mut *self.session).await.during(ACTION)?;
                // A missing marker means that the handler aborted our transaction and started another. If there is no
                // sentinel record, this is the only way to detect that.
                if deleted.deleted_count < ids.len() as u64 {
                    return Err(lost_message());
                }
            }
        }
        Ok(())
    }

    async fn change_records(&mut self, group: &ConsumerGroup, ids: &[MessageId], change: &Document) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let update = self
                .conn
                .records
                .update_many(records_filter(group, ids), change.clone());
            update
                .hint(BY_ID.hint())
                .session(&mut *self.session)
                .await
                .during(ACTION)?;
        }
        Ok(())
    }

    /// Reinserts the rows that this transaction deleted, as dead letters. We read their contents outside the
    /// transaction, where they still exist and where our uncommitted delete keeps anyone else from changing them.
    async fn restore_as_dead_letters(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        tokens: &HashMap<Key, i64>,
    ) -> Result<()> {
        let pending = &self.conn.pending;
        let rows = read(pending, BY_ID, vec![doc! { "$match": ids_filter(group, ids) }]);
        let mut rows: Vec<Row> = rows.await.during(ACTION)?;
        rows.retain(|row| tokens.get(&Key::new(group.clone(), row.id())) == Some(&row.token));
        if rows.len() < ids.len() {
            return Err(lost_message());
        }
        let error = early_commit_text();
        for row in &mut rows {
            row.make_dead_letter(&error);
        }
        let pending = pending.clone_with_type::<Row>();
        let insert = pending.insert_many(rows);
        insert.session(&mut *self.session).await.during(ACTION).map(drop)
    }
}
