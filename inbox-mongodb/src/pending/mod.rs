//! Stores pending messages: retries, dead letters and leases.
//!
//! We change rows in transactions, even where a single update would do. A handler's transaction deletes its message's
//! row and stays open while the handler runs. A non-transactional write to that row would block until the handler
//! finishes, whereas a transactional write fails immediately with a conflict.

mod enqueue;
mod lanes;
mod lease;
mod operators;
mod park;
mod queue;
mod replace;
pub(crate) mod take;
mod update;

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::{Bson, Document, doc};

use crate::error::{DUPLICATE_KEY, During, ErrorClass};
use crate::schema::BY_ID;
use crate::schema::record::{IDS_PER_COMMAND, ids_filter};
use crate::schema::row::RowMetadata;
use crate::transaction::TxOps;

pub(crate) const READ: &str = "read pending messages";
const WRITE: &str = "change pending messages";

impl TxOps<'_, '_> {
    /// Returns the metadata of the pending rows that exist for `ids`, in no particular order.
    pub(crate) async fn rows(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<RowMetadata>> {
        let mut rows = Vec::new();
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let pipeline = RowMetadata::matching(ids_filter(group, ids));
            let found: Vec<RowMetadata> = self.read(&self.conn.pending, BY_ID, pipeline).await.during(READ)?;
            rows.extend(found);
        }
        Ok(rows)
    }

    /// Applies a `$set` pipeline stage to the rows with `ids`. The values in `fields` are aggregation expressions, so
    /// arbitrary strings must be wrapped in `$literal`.
    async fn set(&mut self, group: &ConsumerGroup, ids: &[MessageId], fields: &Document) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let pending = &self.conn.pending;
            let update = pending.update_many(ids_filter(group, ids), vec![doc! { "$set": fields }]);
            update
                .hint(BY_ID.hint())
                .session(&mut *self.session)
                .await
                .during(WRITE)?;
        }
        Ok(())
    }

    /// Like [`set`](Self::set) for each pair of ids and fields in turn, but in a single command.
    async fn set_each(
        &mut self,
        action: &str,
        group: &ConsumerGroup,
        mut changes: Vec<(Vec<MessageId>, Document)>,
    ) -> Result<()> {
        changes.retain(|(ids, _)| !ids.is_empty());
        if changes.is_empty() {
            return Ok(());
        }
        let statement = |(ids, fields): (Vec<MessageId>, Document)| {
            doc! { "q": ids_filter(group, &ids), "u": [{ "$set": fields }], "multi": true, "hint": "_id_" }
        };
        let updates: Vec<Document> = changes.into_iter().map(statement).collect();
        let update = doc! { "update": self.conn.pending.name(), "updates": updates };
        let response = self.conn.database.run_command(update).session(&mut *self.session).await;
        require_written(action, &response.during(action)?)
    }

    pub(crate) async fn delete_rows(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let delete = self.conn.pending.delete_many(ids_filter(group, ids));
            delete
                .hint(BY_ID.hint())
                .session(&mut *self.session)
                .await
                .during(WRITE)?;
        }
        Ok(())
    }
}

/// Fails if the response contains `writeErrors`, which the driver does not check for raw commands.
fn require_written(action: &str, response: &Document) -> Result<()> {
    let errors = response.get_array("writeErrors").ok();
    let Some(error) = errors.and_then(|errors| errors.first()).and_then(Bson::as_document) else {
        return Ok(());
    };
    let class = match error.get_i32("code").unwrap_or_default() {
        DUPLICATE_KEY => ErrorClass::Conflict,
        code => ErrorClass::of_code(code),
    };
    Err(class.error(action, error.get_str("errmsg").unwrap_or_default()))
}
