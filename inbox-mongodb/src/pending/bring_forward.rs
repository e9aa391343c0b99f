//! Makes postponed messages due. They keep their stage, so their [queues](super::queue) stay as they are.

use std::time::SystemTime;

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::{DateTime, doc};

use super::READ;
use super::row::{Brief, Stage, stored_error};
use crate::MongoInbox;
use crate::error::During;
use crate::schema::by_time;
use crate::work::{self, Work};

impl MongoInbox {
    /// The search can pass over many other messages, so it runs outside the transaction.
    pub(super) async fn make_due(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        self.require_setup().await?;
        if limit == 0 {
            return Ok(Vec::new());
        }
        let pipeline = vec![
            doc! { "$match": {
                "_id.group": group.as_str(),
                "state": Stage::Waiting,
                "available_at": { "$gte": DateTime::from_system_time(from) },
                "$expr": { "$gt": ["$available_at", "$$NOW"] },
                "error": { "$eq": stored_error(reason) },
            } },
            doc! { "$sort": { "available_at": 1 } },
            doc! { "$limit": i64::from(limit) },
            doc! { "$project": Brief::fields() },
        ];
        let found: Vec<Brief> = work::read(&self.0.pending, by_time(), pipeline).await.during(READ)?;
        if !found.is_empty() {
            let found = &found[..];
            self.transact(|mut work| Box::pin(async move { work.make_due(group, found).await }))
                .await?;
        }
        Ok(found
            .iter()
            .filter_map(|row| row.available_at)
            .map(DateTime::to_system_time)
            .collect())
    }
}

impl Work<'_, '_> {
    async fn make_due(&mut self, group: &ConsumerGroup, found: &[Brief]) -> Result<()> {
        let ids: Vec<MessageId> = found.iter().map(Brief::id).collect();
        let mut rows = self.rows(group, &ids).await?;
        let was_found = |row: &Brief| {
            found
                .iter()
                .any(|seen| seen.token == row.token && seen.id() == row.id())
        };
        rows.retain(|row| row.state == Stage::Waiting && was_found(row));
        let ids: Vec<MessageId> = rows.iter().map(Brief::id).collect();
        self.set(group, &ids, &doc! { "available_at": "$$NOW" }).await
    }
}
