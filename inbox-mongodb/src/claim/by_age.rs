//! Pages through records from oldest to newest.

use std::collections::HashSet;

use inbox_core::{ConsumerGroup, MessageId, PurgeCursor, Result};
use mongodb::bson::{self, DateTime, Document, doc};
use serde::Deserialize;

use crate::connection::{Connection, read};
use crate::error::During;
use crate::schema::record::{IDS_PER_COMMAND, Id, ids_filter};
use crate::schema::row::RowMetadata;
use crate::schema::{BY_AGE, BY_ID};

/// A record's timestamp and id, as read from the `by_age` index.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Entry {
    at: DateTime,
    pub(crate) id: Id,
}

impl Entry {
    pub(crate) const fn cursor(self) -> PurgeCursor {
        PurgeCursor {
            time: self.at.timestamp_millis(),
            position: self.id.0.as_uuid().as_u128(),
        }
    }
}

pub(crate) fn page(group: &ConsumerGroup, cutoff: DateTime, after: Option<PurgeCursor>, limit: usize) -> Vec<Document> {
    let start = after.map_or(DateTime::MIN, |last| DateTime::from_millis(last.time));
    let mut filter = doc! { "_id.group": group.as_str(), "at": { "$gte": start, "$lt": cutoff } };
    if let Some(last) = after {
        let id = bson::Uuid::from_bytes(last.position.to_be_bytes());
        let later = vec![doc! { "at": { "$gt": start } }, doc! { "_id.id": { "$gt": id } }];
        filter.insert("$or", later);
    }
    vec![
        doc! { "$match": filter },
        doc! { "$sort": { "at": 1, "_id.id": 1 } },
        doc! { "$limit": i64::try_from(limit).unwrap_or(i64::MAX) },
        doc! { "$project": { "_id": 0, "at": 1, "id": "$_id.id" } },
    ]
}

impl Connection {
    /// Returns the timestamp of the group's oldest record that has no matching document in the pending collection.
    pub(crate) async fn oldest_non_pending(&self, group: &ConsumerGroup) -> Result<Option<DateTime>> {
        const ACTION: &str = "find the oldest record";
        let mut after = None;
        let mut limit = 8;
        loop {
            let oldest = read(&self.records, BY_AGE, page(group, DateTime::MAX, after, limit));
            let oldest: Vec<Entry> = oldest.await.during(ACTION)?;
            let ids: Vec<MessageId> = oldest.iter().map(|entry| entry.id.0).collect();
            let pending = RowMetadata::matching(ids_filter(group, &ids));
            let pending: Vec<RowMetadata> = read(&self.pending, BY_ID, pending).await.during(ACTION)?;
            let pending: HashSet<MessageId> = pending.iter().map(RowMetadata::id).collect();
            let non_pending = oldest.iter().find(|entry| !pending.contains(&entry.id.0));
            if non_pending.is_some() || oldest.len() < limit {
                return Ok(non_pending.map(|entry| entry.at));
            }
            after = oldest.last().map(|last| last.cursor());
            limit = IDS_PER_COMMAND.min(limit * 8);
        }
    }
}
