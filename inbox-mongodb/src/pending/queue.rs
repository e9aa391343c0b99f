//! Maintains a FIFO queue of pending messages for each ordering key.
//!
//! A queue's *backlog* is its messages that have no lease. Dequeuing finds a queue through its `waiting` messages, and
//! marks those that are not first in the backlog as `behind`, so that later dequeues do not scan them again. A queue
//! stays discoverable because of one invariant:
//!
//! **The first message in a backlog is never `behind`.**
//!
//! A new message enters the backlog as `waiting`, or as `behind` if it follows a message of its own batch. Settling
//! deletes only leased messages, which are not in the backlog. Handler and enqueue transactions therefore never have to
//! promote a message, and do not conflict with each other.
//!
//! Any transaction that marks a message as `behind`, or removes one from a backlog, also writes the first remaining
//! message. This prevents write skew: if one transaction relies on a message that another removes, both write that
//! message, and only one can commit.

use std::collections::HashSet;

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::{Document, doc};
use serde::Deserialize;

use super::READ;
use crate::error::During;
use crate::schema::BY_QUEUE;
use crate::schema::row::{RowMetadata, Stage, queue_of};
use crate::transaction::TxOps;

/// The maximum number of queues per command. This bounds the command's size, as a queue name can be 2,256 bytes long.
const QUEUES_PER_COMMAND: usize = 1_000;

/// The first few messages of a queue.
#[derive(Deserialize)]
pub(super) struct Front {
    pub(super) queue: String,
    /// Not sorted.
    pub(super) rows: Vec<RowMetadata>,
}

/// Returns the `$set` fields that promote a message to the head of its backlog, from `behind` to `waiting`.
/// Incrementing `turns` forces a real write even if the state is unchanged, so that concurrent transactions conflict.
pub(super) fn promotion() -> Document {
    doc! {
        "state": { "$cond": [{ "$eq": ["$state", Stage::Behind] }, Stage::Waiting, "$state"] },
        "turns": { "$add": [{ "$ifNull": ["$turns", 0_i64] }, 1] },
    }
}

impl TxOps<'_, '_> {
    /// Returns the first `depth` messages of each queue that are in one of `stages`. Empty queues may be omitted.
    ///
    /// The server plans a separate query per queue, which costs about as much as reading 50 messages.
    pub(super) async fn fronts(&mut self, queues: &[&str], depth: u32, stages: &[Stage]) -> Result<Vec<Front>> {
        let pending = &self.conn.pending;
        let mut fields = RowMetadata::fields();
        fields.remove("queue");
        let first = [
            doc! { "$match": { "state": Stage::any_of(stages) } },
            doc! { "$sort": { "position": 1, "_id.id": 1 } },
            doc! { "$limit": depth },
            doc! { "$project": fields },
        ];
        let mut fronts = Vec::new();
        for queues in queues.chunks(QUEUES_PER_COMMAND) {
            // `$lookup` needs one input document per queue. To generate them, match any single message, replace it with
            // the list of queue names, and unwind that list.
            let pipeline = vec![
                doc! { "$match": { "queue": { "$in": queues }, "state": Stage::any_of(&Stage::QUEUED) } },
                doc! { "$limit": 1 },
                doc! { "$project": { "_id": 0, "queue": { "$literal": queues } } },
                doc! { "$unwind": "$queue" },
                doc! { "$lookup": {
                    "from": pending.name(), "localField": "queue", "foreignField": "queue",
                    "pipeline": first.as_slice(), "as": "rows",
                } },
            ];
            let found: Vec<Front> = self.read(pending, BY_QUEUE, pipeline).await.during(READ)?;
            fronts.extend(found);
        }
        Ok(fronts)
    }

    /// Returns all running messages in `queues`, in no particular order.
    pub(super) async fn running(&mut self, queues: &[&str]) -> Result<Vec<RowMetadata>> {
        let mut rows = Vec::new();
        for queues in queues.chunks(QUEUES_PER_COMMAND) {
            let pipeline = RowMetadata::matching(doc! { "queue": { "$in": queues }, "state": Stage::Running });
            let found: Vec<RowMetadata> = self.read(&self.conn.pending, BY_QUEUE, pipeline).await.during(READ)?;
            rows.extend(found);
        }
        Ok(rows)
    }

    pub(crate) async fn blocked_keys(&mut self, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        let queues: Vec<String> = keys.iter().map(|key| queue_of(group, key)).collect();
        let names: Vec<&str> = queues.iter().map(String::as_str).collect();
        let fronts = self.fronts(&names, 1, &Stage::QUEUED).await?;
        let blocked = fronts.iter().filter(|front| !front.rows.is_empty());
        let blocked: HashSet<&String> = blocked.map(|front| &front.queue).collect();
        let keys = keys.iter().zip(&queues).filter(|(_, queue)| blocked.contains(queue));
        Ok(keys.map(|(key, _)| key.clone()).collect())
    }

    /// Promotes the new first message of each backlog that this transaction removed messages from, so that it is not
    /// left marked as `behind`. `removed` holds the rows as they were before their removal.
    pub(super) async fn promote_next(&mut self, group: &ConsumerGroup, removed: &[&RowMetadata]) -> Result<()> {
        let in_backlog = removed.iter().filter(|row| row.state.is_in_backlog());
        let queues: HashSet<&str> = in_backlog.filter_map(|row| row.queue.as_deref()).collect();
        let fronts = self.fronts(&Vec::from_iter(queues), 1, &Stage::BACKLOG).await?;
        let firsts: Vec<MessageId> = fronts
            .iter()
            .flat_map(|front| &front.rows)
            .map(RowMetadata::id)
            .collect();
        self.set(group, &firsts, &promotion()).await
    }
}
