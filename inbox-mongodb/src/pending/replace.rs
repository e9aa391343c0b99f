//! Replaces and deletes pending messages.

use inbox_core::store::Due;
use inbox_core::{Key, PendingMessage, PendingState, Result};
use mongodb::bson::doc;

use super::READ;
use crate::error::During;
use crate::schema::row::Row;
use crate::schema::{BY_ID, record};
use crate::transaction::TxOps;

impl TxOps<'_, '_> {
    pub(crate) async fn replace(
        &mut self,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let group = key.group();
        let id = key.id();
        let new = new
            .map(|(message, due)| Row::new(message).map(|row| (row, due)))
            .transpose()?;
        let existing = self.read_existing(group, &[id]).await?;
        let is_replaced = |state| state != PendingState::Leased;
        let found = existing.rows.get(&id).filter(|row| is_replaced(row.state.state()));
        let found = found.filter(|_| !self.is_marker(key));
        let mut previous: Vec<Row> = Vec::new();
        if found.is_some() {
            let find = vec![doc! { "$match": record::id_filter(key) }];
            previous = self.read(&self.conn.pending, BY_ID, find).await.during(READ)?;
        }
        if let Some((row, due)) = new {
            self.insert(group, vec![(row, due.delay(existing.now.into()))], &existing)
                .await?;
        } else if let Some(found) = found {
            self.delete_rows(group, &[id]).await?;
            self.promote_next(group, &[found]).await?;
        }
        previous.pop().map(|row| row.into_message(group)).transpose()
    }
}
