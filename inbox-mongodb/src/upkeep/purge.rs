//! Deletes records, except those of messages that are still pending.
//!
//! A purge transaction reads old records first, then checks which of them have a pending row. The order matters if the
//! two collections are on different shards, because each shard takes its snapshot when it is first read. Reading the
//! rows second ensures that we see every row that was committed together with one of the records.
//!
//! A consumer may complete a pending message during the purge, which deletes its row and updates its record. If the
//! purge deletes that record too, one of the two transactions fails with a write conflict.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::internal::purge_in_steps;
use inbox_core::{ConsumerGroup, ErrorKind, Key, MessageId, Purge, PurgeCursor, Purged, Result};
use mongodb::bson::{DateTime, doc};
use serde::Deserialize;

use crate::claim::by_age::{Entry, page};
use crate::connection::read;
use crate::error::During;
use crate::schema::record::{IDS_PER_COMMAND, records_filter};
use crate::schema::row::{RowMetadata, Stage};
use crate::schema::time::{earlier, later};
use crate::schema::{BY_AGE, BY_ID, BY_LANE};
use crate::store::MongoInbox;
use crate::transaction::TxOps;

const ACTION: &str = "delete records";

/// Returns whether a pending row can be purged. That is the case if an operator discarded the message before `cutoff`,
/// or if the row is only a lease on a broker's message and expired before `cutoff`.
fn is_purgeable(row: &RowMetadata, cutoff: DateTime) -> bool {
    matches!(row.state, Stage::Discarded | Stage::Leased) && row.available_at.is_some_and(|at| at < cutoff)
}

impl TxOps<'_, '_> {
    pub(crate) async fn forget(&mut self, key: &Key) -> Result<bool> {
        let ids = [key.id()];
        if self.records(key.group(), &ids).await?.is_empty() {
            return Ok(false);
        }
        let is_discarded = |row: &RowMetadata| row.state == Stage::Discarded;
        Ok(self.delete(key.group(), &ids, is_discarded).await? == 1)
    }

    /// Deletes the records for `ids` together with their pending rows, and returns the number of deleted records. Skips
    /// messages that have a pending row for which `is_deletable` is false.
    async fn delete(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        is_deletable: impl Fn(&RowMetadata) -> bool,
    ) -> Result<u64> {
        let rows = self.rows(group, ids).await?;
        let (ended, kept): (Vec<&RowMetadata>, Vec<&RowMetadata>) = rows.iter().partition(|row| is_deletable(row));
        self.delete_rows(group, &RowMetadata::ids(ended)).await?;

        let kept: HashSet<MessageId> = kept.into_iter().map(RowMetadata::id).collect();
        let deletable: Vec<MessageId> = ids.iter().copied().filter(|id| !kept.contains(id)).collect();
        if deletable.is_empty() {
            return Ok(0);
        }
        let delete = self.conn.records.delete_many(records_filter(group, &deletable));
        let deleted = delete.hint(BY_ID.hint()).session(&mut *self.session).await;
        Ok(deleted.during(ACTION)?.deleted_count)
    }

    async fn purge_page(
        &mut self,
        group: &ConsumerGroup,
        cutoff: DateTime,
        after: Option<PurgeCursor>,
        limit: usize,
    ) -> Result<Purged> {
        let old = self.read(&self.conn.records, BY_AGE, page(group, cutoff, after, limit));
        let old: Vec<Entry> = old.await.during(ACTION)?;
        let ids: Vec<MessageId> = old.iter().map(|entry| entry.id.0).collect();
        let removed = self.delete(group, &ids, |row| is_purgeable(row, cutoff)).await?;
        Ok(page_result(&old, limit, removed))
    }
}

/// Builds the result of purging one page of records. A full page means that more records may follow, so the result gets
/// a cursor.
fn page_result(page: &[Entry], limit: usize, removed: u64) -> Purged {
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
        self.0.require_setup().await?;
        let now = self.0.now().await?;
        // An age of zero means "purge everything", including records written in the current millisecond.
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
            let delete = self.0.pending.delete_many(ended).hint(BY_LANE.hint());
            delete.await.during("delete old leases")?;
        }
        let step = self
            .0
            .transact(|ops| Box::pin(ops.purge_page(group, cutoff, after, limit)));
        match step.await {
            // Another transaction has kept some of these records locked, for example a concurrent purge or one that
            // crashed. Skip the whole page, and leave its records to the lock holder or the next purge. We still read
            // the page to find out where the next one starts.
            Err(error) if error.kind() == ErrorKind::Busy => {
                tracing::debug!(%group, %error, "passing over old records");
                let old = read(&self.0.records, BY_AGE, page(group, cutoff, after, limit));
                Ok(page_result(&old.await.during(ACTION)?, limit, 0))
            }
            purged => purged,
        }
    }

    pub(crate) async fn count_purgeable(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        const ACTION: &str = "count old records";
        let cutoff = self.cutoff(older_than).await?;
        let old = doc! { "_id.group": group.as_str(), "at": { "$lt": cutoff } };
        let old = self.0.records.count_documents(old).hint(BY_AGE.hint()).await;
        let is_purgeable =
            doc! { "state": { "$in": [Stage::Discarded, Stage::Leased] }, "available_at": { "$lt": cutoff } };
        let kept = vec![
            doc! { "$match": { "_id.group": group.as_str(), "$nor": [is_purgeable] } },
            doc! { "$project": { "_id": 1 } },
            doc! { "$lookup": {
                "from": self.0.records.name(), "localField": "_id", "foreignField": "_id", "as": "record",
            } },
            doc! { "$match": { "record.at": { "$lt": cutoff } } },
            doc! { "$count": "records" },
        ];
        let kept: Vec<Count> = read(&self.0.pending, BY_LANE, kept).await.during(ACTION)?;
        let kept = kept.first().map_or(0, |kept| kept.records);
        Ok(old.during(ACTION)?.saturating_sub(kept))
    }
}

#[derive(Deserialize)]
struct Count {
    records: u64,
}
