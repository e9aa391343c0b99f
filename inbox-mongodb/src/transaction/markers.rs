//! [`EarlyCommitMarkers`]: temporary writes that persist only if a handler commits the store's transaction itself.
//!
//! A handler can commit only through the driver's session. The store therefore writes the markers whenever it hands out
//! the session, and removes them just before its own commit. A committed marker proves that a handler committed early,
//! even if the process crashed afterward. There are two kinds:
//!
//! - For a message from a broker, the marker is the `unfinished` flag on its record. Once committed, the flag stays
//!   until the message is stored as pending, for example as a dead letter.
//! - For a message that was dequeued from the store, the marker is a dead letter that replaces its deleted row, because
//!   no broker would redeliver that message.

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

/// Tracks the messages that a transaction is processing, and which of them have a marker. A marker is a write that the
/// store undoes just before it commits, so it persists only if a handler commits the transaction itself.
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

    /// Notes that this transaction has written its id into a message's record. We keep the first such record as the
    /// [`Sentinel`], and read it back later to check whether a handler has ended the transaction.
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

    /// Returns whether the message's pending row is just a temporary dead letter.
    ///
    /// Before the store hands out the session, it writes one in place of each running message that this transaction has
    /// deleted, in case the handler commits early. The store removes them before its own commit.
    pub(crate) fn is_marker(&self, key: &Key) -> bool {
        matches!(&self.markers, Some(markers) if markers.dead_letters.contains(key))
    }

    /// Notes that this transaction has stored the messages as pending. A handler's early commit can no longer lose
    /// them, so we stop tracking them. Also clears the `unfinished` flag on their records, whichever transaction set
    /// it.
    pub(crate) async fn track_parked(&mut self, group: &ConsumerGroup, mut ids: Vec<MessageId>) -> Result<()> {
        if let Some(markers) = &mut self.markers {
            // Leave out the records that have no `unfinished` flag to clear. That is the common case: this transaction
            // has just written the record, and has not flagged it.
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

    /// Flags this transaction's messages, so that we can tell later if a handler commits the transaction itself. Skips
    /// messages that are already flagged. If this fails, the transaction must not be committed.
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
                // We inserted these dead letters earlier in the transaction. If one is missing, the handler has aborted
                // our transaction and started another. If our transaction wrote no record that `require_intact` could
                // check, this is the only place where we notice.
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

    /// Reinserts the pending rows that this transaction deleted, as temporary dead letters. They persist only if a
    /// handler commits the transaction itself.
    ///
    /// We read the rows outside the transaction, where they still exist. Nobody can change them meanwhile, because our
    /// uncommitted delete has locked them.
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
