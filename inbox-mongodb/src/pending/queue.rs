//! Maintains a FIFO queue of pending messages for each ordering key.
//!
//! A queue's *backlog* is its messages that have no lease. A dequeue finds a queue by searching for due messages in the
//! `waiting` state. It changes the ones that are not first in the backlog to the `behind` state, so that later searches
//! skip them. If all of a backlog were `behind`, no search would find the queue again. Hence this invariant:
//!
//! **The first message in a backlog is never `behind`.**
//!
//! A new message enters the backlog as `waiting`, or as `behind` if it follows a message of its own batch. A handler's
//! transaction deletes only leased messages, which are not in the backlog. Neither enqueuing nor processing can break
//! the invariant, so they need not update other messages, and do not conflict with each other.
//!
//! Any transaction that marks a message as `behind`, or removes one from a backlog, also writes the backlog's first
//! remaining message. This prevents write skew. Suppose transaction A marks message 2 as `behind` message 1, while
//! transaction B removes message 1 and cannot see message 2 yet. Message 2 would end up both first and `behind`. But A
//! also writes message 1, so A and B conflict and only one commits.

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

/// Returns the `$set` fields for the message that is now next in its queue. If its state is `behind` (hidden from the
/// search for due messages), it becomes `waiting`.
///
/// `turns` is a counter that only forces a real write when the state stays the same. Without a write, we would not
/// conflict with a concurrent transaction that removes the message.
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

    /// Call this after removing messages from their queues. `removed` holds the rows as they were before the removal.
    ///
    /// The message that is now next in such a queue may be in the `behind` state, which dequeues do not search for.
    /// This changes it to `waiting`.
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
