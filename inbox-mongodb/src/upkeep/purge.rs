//! Deletes records, except those of pending messages.
//!
//! A transaction reads the records before the pending messages. So even on two shards, it sees each message that was
//! parked with one of these records. If a consumer settles one meanwhile, both write its record, and conflict.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::internal::purge_in_steps;
use inbox_core::{ConsumerGroup, ErrorKind, Key, MessageId, Purge, PurgeCursor, Purged, Result};
use mongodb::bson::{self, DateTime, Document, doc};
use serde::Deserialize;

use crate::MongoInbox;
use crate::error::During;
use crate::pending::row::{Brief, Stage};
use crate::record::{IDS_PER_COMMAND, Id, some, some_records};
use crate::schema::{by_age, by_id, by_time};
use crate::time::{earlier, later};
use crate::work::{self, Work};

const ACTION: &str = "delete records";

/// An entry of the index of records by their age.
#[derive(Clone, Copy, Deserialize)]
struct Entry {
    at: DateTime,
    id: Id,
}

impl Entry {
    const fn cursor(self) -> PurgeCursor {
        PurgeCursor {
            time: self.at.timestamp_millis(),
            position: self.id.0.as_uuid().as_u128(),
        }
    }
}

fn page(group: &ConsumerGroup, cutoff: DateTime, after: Option<PurgeCursor>, limit: usize) -> Vec<Document> {
    let start = after.map_or(DateTime::MIN, |last| DateTime::from_millis(last.time));
    let mut filter = doc! { "_id.group": group.as_str(), "at": { "$gte": start, "$lt": cutoff } };
    if let Some(last) = after {
        let id = bson::Uuid::from_bytes(last.position.to_be_bytes());
        filter.insert(
            "$or",
            vec![doc! { "at": { "$gt": start } }, doc! { "_id.id": { "$gt": id } }],
        );
    }
    vec![
        doc! { "$match": filter },
        doc! { "$sort": { "at": 1, "_id.id": 1 } },
        doc! { "$limit": i64::try_from(limit).unwrap_or(i64::MAX) },
        doc! { "$project": { "_id": 0, "at": 1, "id": "$_id.id" } },
    ]
}

/// Returns whether a message no longer needs its record.
fn has_ended(row: &Brief, cutoff: DateTime) -> bool {
    matches!(row.state, Stage::Discarded | Stage::Leased) && row.available_at.is_some_and(|at| at < cutoff)
}

impl Work<'_, '_> {
    pub(crate) async fn forget(&mut self, key: &Key) -> Result<bool> {
        let (group, ids) = (key.group(), [key.id()]);
        if self.records(group, &ids).await?.is_empty() {
            return Ok(false);
        }
        let deleted = self.delete(group, &ids, |row| row.state == Stage::Discarded).await?;
        Ok(deleted == 1)
    }

    /// Deletes records together with their pending messages, but only if these `may_go`.
    async fn delete(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        may_go: impl Fn(&Brief) -> bool,
    ) -> Result<u64> {
        let rows = self.rows(group, ids).await?;
        let (ended, kept): (Vec<&Brief>, Vec<&Brief>) = rows.iter().partition(|row| may_go(row));
        let ended: Vec<MessageId> = ended.into_iter().map(Brief::id).collect();
        self.delete_rows(group, &ended).await?;

        let kept: HashSet<MessageId> = kept.into_iter().map(Brief::id).collect();
        let free: Vec<MessageId> = ids.iter().copied().filter(|id| !kept.contains(id)).collect();
        if free.is_empty() {
            return Ok(0);
        }
        let delete = self.store.0.records.delete_many(some_records(group, &free));
        let deleted = delete.hint(by_id()).session(&mut *self.session).await;
        Ok(deleted.during(ACTION)?.deleted_count)
    }

    async fn purge_page(
        &mut self,
        group: &ConsumerGroup,
        cutoff: DateTime,
        after: Option<PurgeCursor>,
        limit: usize,
    ) -> Result<Purged> {
        let old = self.read(&self.store.0.records, by_age(), page(group, cutoff, after, limit));
        let old: Vec<Entry> = old.await.during(ACTION)?;
        let ids: Vec<MessageId> = old.iter().map(|entry| entry.id.0).collect();
        let removed = self.delete(group, &ids, |row| has_ended(row, cutoff)).await?;
        Ok(step_over(&old, limit, removed))
    }
}

/// Returns the result of a step that has looked at a page.
fn step_over(page: &[Entry], limit: usize, removed: u64) -> Purged {
    match page.get(limit - 1) {
        Some(last) => Purged::new(removed, true).continued_at(last.cursor()),
        None => Purged::new(removed, false),
    }
}

impl MongoInbox {
    pub(crate) async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        let cutoff = self.cutoff(purge.older_than).await?;
        let limit = IDS_PER_COMMAND.min(purge.step.get() as usize);
        purge_in_steps(self, purge, |group, after| async move {
            self.purge_group(&group, cutoff, after, limit).await
        })
        .await
    }

    async fn cutoff(&self, older_than: Duration) -> Result<DateTime> {
        self.require_setup().await?;
        let now = self.now().await?;
        // Everything includes the current millisecond.
        Ok(if older_than.is_zero() {
            later(now, Duration::from_millis(1))
        } else {
            earlier(now, older_than)
        })
    }

    async fn purge_group(
        &self,
        group: &ConsumerGroup,
        cutoff: DateTime,
        after: Option<PurgeCursor>,
        limit: usize,
    ) -> Result<Purged> {
        if after.is_none() {
            let ended = doc! { "_id.group": group.as_str(), "state": Stage::Leased, "available_at": { "$lt": cutoff } };
            let delete = self.0.pending.delete_many(ended).hint(by_time());
            delete.await.during("delete old leases")?;
        }
        let step =
            self.transact(|mut work| Box::pin(async move { work.purge_page(group, cutoff, after, limit).await }));
        match step.await {
            // Another purge keeps winning, or a crashed one still has its locks. As in the other stores, locked
            // records are left to their holder or to the next purge.
            Err(error) if error.kind() == ErrorKind::Busy => {
                tracing::debug!(%group, %error, "passing over old records");
                let old = work::read(&self.0.records, by_age(), page(group, cutoff, after, limit));
                Ok(step_over(&old.await.during(ACTION)?, limit, 0))
            }
            purged => purged,
        }
    }

    pub(crate) async fn count_purgeable(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        const ACTION: &str = "count old records";
        let cutoff = self.cutoff(older_than).await?;
        let old = doc! { "_id.group": group.as_str(), "at": { "$lt": cutoff } };
        let old = self.0.records.count_documents(old).hint(by_age()).await;
        let has_ended =
            doc! { "state": { "$in": [Stage::Discarded, Stage::Leased] }, "available_at": { "$lt": cutoff } };
        let kept = vec![
            doc! { "$match": { "_id.group": group.as_str(), "$nor": [has_ended] } },
            doc! { "$project": { "_id": 1 } },
            doc! { "$lookup": {
                "from": self.0.records.name(), "localField": "_id", "foreignField": "_id", "as": "record",
            } },
            doc! { "$match": { "record.at": { "$lt": cutoff } } },
            doc! { "$count": "records" },
        ];
        let kept: Vec<Count> = work::read(&self.0.pending, by_time(), kept).await.during(ACTION)?;
        let kept = kept.first().map_or(0, |kept| kept.records);
        Ok(old.during(ACTION)?.saturating_sub(kept))
    }

    /// Returns the time of the oldest record that has no pending message.
    pub(crate) async fn oldest_without_message(&self, group: &ConsumerGroup) -> Result<Option<DateTime>> {
        const ACTION: &str = "find the oldest record";
        let (mut after, mut limit) = (None, 8);
        loop {
            let oldest = work::read(&self.0.records, by_age(), page(group, DateTime::MAX, after, limit));
            let oldest: Vec<Entry> = oldest.await.during(ACTION)?;
            let ids: Vec<MessageId> = oldest.iter().map(|entry| entry.id.0).collect();
            let pending = vec![
                doc! { "$match": some(group, &ids) },
                doc! { "$project": Brief::fields() },
            ];
            let pending: Vec<Brief> = work::read(&self.0.pending, by_id(), pending).await.during(ACTION)?;
            let pending: HashSet<MessageId> = pending.iter().map(Brief::id).collect();
            let free = oldest.iter().find(|entry| !pending.contains(&entry.id.0));
            if free.is_some() || oldest.len() < limit {
                return Ok(free.map(|entry| entry.at));
            }
            (after, limit) = (oldest.last().map(|last| last.cursor()), IDS_PER_COMMAND.min(limit * 8));
        }
    }
}

#[derive(Deserialize)]
struct Count {
    records: u64,
}
