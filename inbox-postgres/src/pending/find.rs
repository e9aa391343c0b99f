//! Reads pending messages without leasing them.

use std::collections::HashSet;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, PendingMessage, PendingState, Result};

use super::PendingTable;
use super::row::{read, stored_key};
use crate::connection::{ticks, values};
use crate::driver::{Pool, Query, Row};
use crate::transaction::PostgresTx;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn blocked_keys(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        keys: &[String],
    ) -> Result<Vec<String>> {
        let texts: Vec<String> = keys.iter().map(|key| stored_key(key)).collect();
        let query = self
            .group_query(&self.sql.ordering.blocked_keys, group)
            .set("keys", texts);
        let blocked: HashSet<String> = values(tx.rows(query).await?)?;
        if blocked.is_empty() {
            return Ok(Vec::new());
        }
        let is_blocked = |key: &&String| blocked.contains(&stored_key(key));
        Ok(keys.iter().filter(is_blocked).cloned().collect())
    }

    pub(crate) async fn find(&self, key: &Key) -> Result<Option<PendingMessage>> {
        let find = self.message_query(&self.sql.operators.find, key);
        let rows = self.inspect(&self.db.setups.read_committed, find).await?;
        rows.into_iter().next().map(|row| read(row, key.group())).transpose()
    }

    pub(crate) async fn list(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        let states = state.map_or(PendingState::ALL.to_vec(), |state| vec![state]);
        let states: Vec<String> = states.iter().map(|state| state.as_str().to_owned()).collect();
        let list = self.group_query(&self.sql.operators.list, group).set("states", states);
        let list = bind_page(list, after, limit);
        let rows = self.inspect(&self.db.setups.in_index_order, list).await?;
        rows.into_iter().map(|row| read(row, group)).collect()
    }

    /// Runs a read-only query for operator tools. Fails if the tables have another schema version.
    pub(super) async fn inspect(&self, setup: &str, query: Query<'_>) -> Result<Vec<Row>> {
        let mut tx = self.db.begin_with(setup).await?;
        if let Some(version) = self.db.version(&mut tx).await? {
            version.require_current()?;
        }
        let rows = tx.rows(query).await?;
        tx.rollback().await?;
        Ok(rows)
    }
}

/// Binds the arguments of `page`. Run the query with the `in_index_order` settings.
pub(super) fn bind_page<'q>(query: Query<'q>, after: Option<&PendingMessage>, limit: u32) -> Query<'q> {
    let created_at = after.map_or(0, |last| ticks(last.created_at));
    let id = after.map_or(Uuid::nil(), |last| last.message.id.as_uuid());
    query
        .set("after_time", created_at)
        .set("after_id", id)
        .set("limit", i64::from(limit))
}
