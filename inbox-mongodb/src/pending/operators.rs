//! Reads and changes pending messages for operators.

use std::collections::HashMap;

use inbox_core::store::Amendment;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingCounts, PendingMessage, PendingState, Result, ScanPage,
    Scanned,
};
use mongodb::bson::{Bson, DateTime, Document, bson, doc};
use serde::Deserialize;

use super::{IDS_PER_COMMAND, READ, WRITE};
use crate::connection::{Connection, read_snapshot};
use crate::error::During;
use crate::schema::record::Id;
use crate::schema::row::{self, Row, RowMetadata, Stage, queue_of};
use crate::schema::time::from_micros;
use crate::schema::{BY_POSITION, BY_QUEUE};
use crate::transaction::TxOps;

fn fields_of(change: PendingChange, amendment: &Amendment) -> Document {
    let mut fields = match change {
        PendingChange::Retry => {
            let due = amendment.due.map_or("$$NOW".into(), |due| retry_time(due.into()));
            doc! { "state": Stage::Waiting, "available_at": due, "attempts": { "$literal": 0_i64 } }
        }
        PendingChange::Discard => doc! { "state": Stage::Discarded, "available_at": "$$NOW" },
        PendingChange::Restore if amendment.blocks_key => doc! { "state": Stage::Blocking, "available_at": null },
        PendingChange::Restore => doc! { "state": Stage::Dead, "available_at": null },
    };
    if let Some(notes) = &amendment.notes {
        fields.insert("notes", doc! { "$literal": notes });
    }
    fields
}

/// Returns an expression for when a retried message is due. See [`Amendment::due`].
fn retry_time(due: DateTime) -> Bson {
    let is_waiting = doc! { "$in": ["$state", [Stage::Waiting, Stage::Behind]] };
    let keeps_place = doc! { "$and": [{ "$lte": [due, "$$NOW"] }, is_waiting] };
    bson!({ "$cond": [keeps_place, { "$min": ["$available_at", "$$NOW"] }, { "$max": [due, "$$NOW"] }] })
}

impl TxOps<'_, '_> {
    pub(crate) async fn change(
        &mut self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Amendment],
    ) -> Result<Vec<bool>> {
        let ids: Vec<MessageId> = messages.iter().map(|one| one.seen.id).collect();
        let rows = self.rows(group, &ids).await?;
        let rows: HashMap<MessageId, &RowMetadata> = rows.iter().map(|row| (row.id(), row)).collect();
        let unchanged = |Amendment { seen, .. }: &Amendment| {
            let row = rows.get(&seen.id).copied();
            row.filter(|row| change.starts_from(seen.state) && seen.matches(row.state.state(), row.token))
        };
        let changed: Vec<&RowMetadata> = messages.iter().filter_map(unchanged).collect();
        let mut updates: Vec<(Vec<MessageId>, Document)> = Vec::new();
        for amendment in messages.iter().filter(|one| unchanged(one).is_some()) {
            let (id, fields) = (amendment.seen.id, fields_of(change, amendment));
            // Most messages get equal values, and can share a statement.
            match updates.last_mut() {
                Some((ids, shared)) if *shared == fields && ids.len() < IDS_PER_COMMAND => ids.push(id),
                _ => updates.push((vec![id], fields)),
            }
        }
        self.set_each(WRITE, group, updates).await?;
        if change == PendingChange::Discard {
            self.promote_next(group, &changed).await?;
        }
        Ok(messages.iter().map(|one| unchanged(one).is_some()).collect())
    }

    pub(crate) async fn repair(&mut self, repaired: &PendingMessage) -> Result<bool> {
        let new = Row::new(repaired)?;
        let group = &repaired.group;
        let ids = [repaired.message.id];
        let is_unchanged =
            |row: &RowMetadata| (row.state.state(), row.token) == (repaired.state, repaired.message.token);
        if !PendingChange::Retry.applies_to(repaired) || !self.rows(group, &ids).await?.iter().any(is_unchanged) {
            return Ok(false);
        }
        let mut fields = fields_of(PendingChange::Retry, &Amendment::of_repair(repaired));
        fields.extend(doc! {
            "token": { "$add": ["$token", 1] },
            "headers": { "$literal": new.headers },
            "payload": { "$literal": new.payload },
        });
        self.set(group, &ids, &fields).await.map(|()| true)
    }
}

#[derive(Deserialize)]
struct Count {
    #[serde(rename = "_id")]
    stage: Stage,
    messages: u64,
    first_position: i64,
}

#[derive(Deserialize)]
struct Queue {
    first: Id,
    length: u64,
}

impl Connection {
    pub(crate) async fn scan(
        &self,
        group: &ConsumerGroup,
        page: ScanPage<'_>,
        after: Option<(i64, MessageId)>,
    ) -> Result<Vec<Scanned>> {
        self.require_setup().await?;
        if page.limit == 0 {
            return Ok(Vec::new());
        }
        let mut filter = doc! { "_id.group": group.as_str(), "state": Stage::matching(page.state) };
        filter.extend(after.map(row::after).unwrap_or_default());
        let bytes = doc! { "$add": [{ "$binarySize": "$headers" }, { "$binarySize": "$payload" }] };
        let if_small = |field| doc! { "$cond": [{ "$lt": [&bytes, i64::from(page.whole_below)] }, field, "$$REMOVE"] };
        let pipeline = vec![
            doc! { "$match": filter },
            doc! { "$sort": { "position": 1, "_id.id": 1 } },
            doc! { "$limit": i64::from(page.limit) },
            doc! { "$set": { "headers": if_small("$headers"), "payload": if_small("$payload") } },
        ];
        let rows: Vec<Row> = read_snapshot(&self.pending, BY_POSITION, pipeline).await.during(READ)?;
        let scanned = |row: Row| {
            Ok(Scanned {
                is_whole: row.payload.is_some(),
                position: row.position,
                pending: row.into_message(group)?,
            })
        };
        rows.into_iter().map(scanned).collect()
    }

    pub(crate) async fn count_by_state(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        self.require_setup().await?;
        let pipeline = vec![
            doc! { "$match": { "_id.group": group.as_str() } },
            doc! { "$group": {
                "_id": "$state", "messages": { "$sum": 1 }, "first_position": { "$min": "$position" },
            } },
        ];
        let found: Vec<Count> = read_snapshot(&self.pending, BY_POSITION, pipeline).await.during(READ)?;
        let mut counts = PendingCounts::default();
        for state in PendingState::ALL {
            let stages = found.iter().filter(|count| count.stage.state() == state);
            let oldest = stages.clone().map(|count| from_micros(count.first_position)).min();
            counts.set(state, stages.map(|count| count.messages).sum(), oldest);
        }
        Ok(counts)
    }

    pub(crate) async fn longest_queues(
        &self,
        group: &ConsumerGroup,
        key: Option<&str>,
        limit: u32,
    ) -> Result<Vec<KeyQueue>> {
        self.require_setup().await?;
        if limit == 0 {
            return Ok(Vec::new());
        }
        // Queue names start with the group and `\n`. `\u{b}` is the next character, so this range covers exactly the
        // group's queues.
        let all = || doc! { "$gte": queue_of(group, ""), "$lt": format!("{group}\u{b}") };
        let queue = key.map_or_else(all, |key| doc! { "$eq": queue_of(group, key) });
        let pipeline = vec![
            doc! { "$match": { "queue": queue, "state": Stage::any_of(&Stage::QUEUED) } },
            doc! { "$group": {
                "_id": "$queue",
                "length": { "$sum": 1 },
                "first": { "$min": { "position": "$position", "id": "$_id.id" } },
            } },
            doc! { "$match": { "length": { "$gt": 1 } } },
            doc! { "$project": { "length": 1, "first": "$first.id" } },
            doc! { "$sort": { "length": -1, "first": 1 } },
            doc! { "$limit": i64::from(limit) },
        ];
        let queues: Vec<Queue> = read_snapshot(&self.pending, BY_QUEUE, pipeline).await.during(READ)?;
        let queue = |queue: Queue| KeyQueue {
            first: queue.first.0,
            length: queue.length,
        };
        Ok(queues.into_iter().map(queue).collect())
    }
}
