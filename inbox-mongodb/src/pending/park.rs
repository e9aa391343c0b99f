//! Parks messages, that is, inserts them into the pending collection.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::store::internal::only;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, PendingState, Result};
use mongodb::bson::{DateTime, doc};
use serde::Deserialize;

use super::{READ, WRITE};
use crate::error::During;
use crate::schema::BY_ID;
use crate::schema::record::{IDS_PER_COMMAND, ids_filter};
use crate::schema::row::{Row, RowMetadata, Stage};
use crate::schema::time::{later, to_micros};
use crate::transaction::TxOps;

/// The current pending rows of the messages that we are about to write, and the server's time.
pub(super) struct ExistingRows {
    pub(super) now: DateTime,
    pub(super) rows: HashMap<MessageId, RowMetadata>,
    /// The sort position for the next inserted message.
    ///
    /// This is normally the current time in microseconds, which orders transactions that cannot see each other's
    /// messages. It is raised to above the group's highest existing position, so that a new message still sorts last if
    /// the clock has gone backward.
    next_position: i64,
}

impl ExistingRows {
    /// Returns the message's row if it has an unexpired lease.
    pub(super) fn held(&self, id: MessageId) -> Option<&RowMetadata> {
        self.rows.get(&id).filter(|row| row.is_held(self.now))
    }
}

#[derive(Deserialize)]
struct Found {
    now: DateTime,
    rows: Vec<RowMetadata>,
    last_position: Option<i64>,
}

/// Converts messages to rows. Fails if any message is too large for a document.
pub(super) fn rows_of(messages: &[(&PendingMessage, Duration)]) -> Result<Vec<(Row, Duration)>> {
    let row = |&(message, delay): &(&PendingMessage, Duration)| Ok((Row::new(message)?, delay));
    messages.iter().map(row).collect()
}

impl TxOps<'_, '_> {
    pub(crate) async fn park(&mut self, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let Some(&(PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        let mut rows = rows_of(messages)?;
        let ids: Vec<MessageId> = rows.iter().map(|(row, _)| row.id()).collect();
        let existing = self.read_existing(group, &ids).await?;
        rows.retain(|(row, _)| existing.held(row.id()).is_none());
        let parked = rows.iter().map(|(row, _)| row.id()).collect();
        self.insert(group, rows, &existing).await?;
        self.track_parked(group, parked).await?;
        Ok(ids.iter().map(|id| existing.held(*id).is_none()).collect())
    }

    pub(super) async fn read_existing(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<ExistingRows> {
        let (first, rest) = ids.split_at(ids.len().min(IDS_PER_COMMAND));
        let pending = &self.conn.pending;
        let last = [
            doc! { "$match": { "_id.group": group.as_str(), "state": Stage::matching(None) } },
            doc! { "$sort": { "position": -1, "_id.id": -1 } },
            doc! { "$limit": 1 },
            doc! { "$project": { "_id": 0, "position": 1 } },
        ];
        let pipeline = vec![
            doc! { "$match": ids_filter(group, first) },
            doc! { "$facet": { "rows": [{ "$project": RowMetadata::fields() }] } },
            doc! { "$lookup": { "from": pending.name(), "pipeline": last.as_slice(), "as": "last" } },
            doc! { "$project": { "now": "$$NOW", "rows": 1, "last_position": { "$first": "$last.position" } } },
        ];
        let found: Found = only(self.read(pending, BY_ID, pipeline).await.during(READ)?)?;
        let rows = found.rows.into_iter().chain(self.rows(group, rest).await?);
        Ok(ExistingRows {
            now: found.now,
            rows: rows.map(|row| (row.id(), row)).collect(),
            next_position: to_micros(found.now.into()).max(found.last_position.unwrap_or(0) + 1),
        })
    }

    /// Inserts `rows` with consecutive queue positions, replacing any existing rows for the same messages.
    pub(super) async fn insert(
        &mut self,
        group: &ConsumerGroup,
        rows: Vec<(Row, Duration)>,
        existing: &ExistingRows,
    ) -> Result<()> {
        let replaced: Vec<&RowMetadata> = rows
            .iter()
            .filter_map(|(row, _)| existing.rows.get(&row.id()))
            .collect();
        self.delete_rows(group, &RowMetadata::ids(replaced.iter().copied()))
            .await?;
        self.promote_next(group, &replaced).await?;

        let mut backlogs = HashSet::new();
        let mut new_rows = Vec::with_capacity(rows.len());
        for ((mut row, delay), position) in rows.into_iter().zip(existing.next_position..) {
            row.position = position;
            row.available_at = (row.state.state() != PendingState::Dead).then(|| later(existing.now, delay));
            row.token = row
                .token
                .max(existing.rows.get(&row.id()).map_or(0, |old| old.token + 1));
            let backlog = row.queue.clone().filter(|_| row.state.is_in_backlog());
            if backlog.is_some_and(|backlog| !backlogs.insert(backlog)) && row.state == Stage::Waiting {
                row.state = Stage::Behind;
            }
            new_rows.push(row);
        }
        if !new_rows.is_empty() {
            let pending = self.conn.pending.clone_with_type::<Row>();
            let insert = pending.insert_many(new_rows);
            insert.session(&mut *self.session).await.during(WRITE)?;
        }
        Ok(())
    }
}
