//! Makes postponed messages due immediately. They stay in the `waiting` state, so the [ordering-key
//! queues](super::ordering) need no update.

use std::time::SystemTime;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Result, from_ticks};

use super::PendingMessages;
use crate::connection::script::columns;
use crate::schema::fragments::{MICROSECOND, for_ids, ticks};

impl PendingMessages {
    pub(crate) async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        let mut tx = self.sessions.begin_internal().await?;
        let find = self.sql.find_postponed(group, reason, ticks(from), limit);
        let found = tx.script(vec![find]).await?;
        let ids: Vec<Uuid> = found.ids()?;
        let locks = for_ids(&ids, |ids| self.sql.lock_postponed(group, reason, ids));
        let locked: Vec<Uuid> = tx.script(locks).await?.ids()?;
        tx.script(for_ids(&locked, |ids| self.sql.make_due(group, ids))).await?;
        tx.commit().await?;
        let mut times = Vec::new();
        for row in &found.rows {
            let (_, due): (Uuid, i64) = columns(row)?;
            times.extend(from_ticks(due, MICROSECOND));
        }
        Ok(times)
    }
}
