//! Makes postponed messages due immediately. Only `available_at` changes, so each message keeps its place in its
//! ordering key's [queue](super::queue), and no other message needs an update.

use std::collections::HashMap;
use std::time::SystemTime;

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::{DateTime, doc};

use super::READ;
use crate::connection::{Connection, read};
use crate::error::During;
use crate::schema::BY_TIME;
use crate::schema::row::{RowMetadata, Stage, stored_error};
use crate::transaction::TxOps;

impl Connection {
    /// Makes up to `limit` messages that were postponed for `reason` due now, and returns their previous due times. The
    /// search runs outside the transaction, because it may scan many unrelated messages.
    pub(crate) async fn make_due(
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
            doc! { "$project": RowMetadata::fields() },
        ];
        let found: Vec<RowMetadata> = read(&self.pending, BY_TIME, pipeline).await.during(READ)?;
        if !found.is_empty() {
            let found = &found[..];
            self.transact(|ops| Box::pin(ops.make_due(group, found))).await?;
        }
        let times = found.iter().filter_map(|row| row.available_at);
        Ok(times.map(DateTime::to_system_time).collect())
    }
}

impl TxOps<'_, '_> {
    async fn make_due(&mut self, group: &ConsumerGroup, found: &[RowMetadata]) -> Result<()> {
        let tokens: HashMap<MessageId, i64> = found.iter().map(|row| (row.id(), row.token)).collect();
        let mut rows = self.rows(group, &RowMetadata::ids(found)).await?;
        rows.retain(|row| row.state == Stage::Waiting && tokens.get(&row.id()) == Some(&row.token));
        let due_now = doc! { "available_at": "$$NOW" };
        self.set(group, &RowMetadata::ids(&rows), &due_now).await
    }
}
