//! Bulk reads and changes of pending messages, for operator tools.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use inbox_core::store::Amendment;
use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, KeyQueue, MessageId, PendingChange, PendingMessage, Result, ScanPage, Scanned, to_ticks,
};

use super::PendingTable;
use super::find::bind_page;
use super::row::{read, stored_key};
use super::sql::rows::{queue_row, scanned_row};
use crate::driver::{Pool, Row};

fn micros(time: SystemTime) -> i64 {
    to_ticks(time, Duration::from_micros(1))
}

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        let state = page.state.map(|state| state.as_str().to_owned());
        let scan = self.group_query(&self.sql.operators.scan, group).set("state", state);
        let scan = bind_page(scan, page.after.map(|last| &last.pending), page.limit)
            .set("whole_below", i64::from(page.whole_below));
        let scanned = |mut row: Row| {
            Ok(Scanned {
                is_whole: row.take::<i64>(scanned_row::IS_WHOLE)? == 1,
                pending: read(row, group)?,
                position: 0,
            })
        };
        let rows = self.inspect(&self.db.setups.in_index_order, scan).await?;
        rows.into_iter().map(scanned).collect()
    }

    pub(crate) async fn amend_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Amendment],
    ) -> Result<Vec<bool>> {
        let sql = &self.sql.operators;
        let ids: Vec<Uuid> = messages.iter().map(|one| one.seen.id.as_uuid()).collect();
        let texts = |text: fn(&Amendment) -> Option<String>| -> Vec<String> {
            messages.iter().map(|one| text(one).unwrap_or_default()).collect()
        };
        let update = self
            .group_query(&sql.change, group)
            .set("ids", ids.clone())
            .set("states", texts(|one| Some(one.seen.state.as_str().into())))
            .set("tokens", texts(|one| one.seen.token.map(|token| token.to_string())))
            .set("new_state", change.result().as_str())
            .set("due_times", texts(|one| one.due.map(|due| micros(due).to_string())))
            .set("notes", texts(|one| one.notes.clone()))
            .set("blocks", texts(|one| one.blocks_key.then(|| "blocks".into())));
        let setup = format!("{}; {}", self.db.setups.with_indexes, sql.lock_for_changes.sql);
        let mut tx = self.db.begin_with(&setup).await?;
        let changed: Vec<Uuid> = tx.value(update).await?;
        if change == PendingChange::Discard && !changed.is_empty() {
            tx.rows(
                self.group_query(&self.sql.ordering.after_discard, group)
                    .set("ids", changed.clone()),
            )
            .await?;
        }
        tx.commit().await?;
        let changed: HashSet<Uuid> = changed.into_iter().collect();
        Ok(ids.iter().map(|id| changed.contains(id)).collect())
    }

    pub(crate) async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        let key = repaired.key();
        let message = &repaired.message;
        let repair = self
            .message_query(&self.sql.operators.repair, &key)
            .set("state", repaired.state.as_str())
            .set("token", message.token)
            .set("headers", message.headers.to_json())
            .set("payload", &message.payload[..])
            .set("due_at", repaired.available_at.map(micros));
        self.change(repair).await
    }

    pub(crate) async fn queues(&self, group: &ConsumerGroup, key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        let queues = self.group_query(&self.sql.operators.queues, group);
        let queues = queues.set("key", key.map(stored_key)).set("limit", i64::from(limit));
        let queue = |mut row: Row| {
            Ok(KeyQueue {
                first: MessageId::from_uuid(row.take(queue_row::FIRST)?)?,
                length: row.take::<i64>(queue_row::LENGTH)?.unsigned_abs(),
            })
        };
        let rows = self.inspect(&self.db.setups.read_committed, queues).await?;
        rows.into_iter().map(queue).collect()
    }
}
