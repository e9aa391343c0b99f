//! The queues of ordering keys.
//!
//! The messages of a queue that have no lease are its *line*. A take finds a queue through its messages that are
//! `waiting`, and marks those that follow another one as `behind`, so that nobody reads them again. One rule keeps this
//! exact:
//!
//! **The first message in a line is never `behind`.**
//!
//! A message joins a line as `waiting`, or behind one of its own batch. Settling touches no line. So the transactions
//! of handlers and enqueues have nothing to hand over, and never conflict with each other. Whoever marks a message, or
//! removes one from a line, also writes the first that remains. Two such transactions cannot both commit if one relies
//! on a message that the other takes away.

use std::collections::HashSet;

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::{Document, doc};
use serde::Deserialize;

use super::READ;
use crate::error::During;
use crate::schema::BY_QUEUE;
use crate::schema::row::{RowMetadata, Stage, queue_of};
use crate::transaction::TxOps;

/// The name of a queue has up to 2,256 bytes.
const QUEUES_PER_COMMAND: usize = 1_000;

/// The front of a queue.
#[derive(Deserialize)]
pub(super) struct Front {
    pub(super) queue: String,
    /// In no order.
    pub(super) rows: Vec<RowMetadata>,
}

/// Returns the fields that make a message the first in its line. The counter makes it a write in any case.
pub(super) fn promotion() -> Document {
    doc! {
        "state": { "$cond": [{ "$eq": ["$state", Stage::Behind] }, Stage::Waiting, "$state"] },
        "turns": { "$add": [{ "$ifNull": ["$turns", 0_i64] }, 1] },
    }
}

impl TxOps<'_, '_> {
    /// Returns the first `depth` messages in some stages of each queue. Leaves out some or all empty queues.
    ///
    /// The server plans a query for each queue, which costs as much as reading 50 messages.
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
            // Any one message is replaced by the names of the queues.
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

    /// Returns all running messages of some queues, in no order.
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

    /// Keeps the rule after this transaction has removed messages, given as they were before.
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
