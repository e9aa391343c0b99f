//! Inserts pending messages.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result, duration_to_micros, stored_ordering_key};
use sqlx::AssertSqlSafe;

use super::ordering;
use crate::row::ticks;
use crate::sql::{MySqlQuery, Statements, bind_key};
use crate::tx::MySqlTx;
use crate::{error, unfinished};

const ROWS_PER_INSERT: usize = 500;

/// More than the bytes that a row needs for its id, group, numbers and lengths.
const ROW_OVERHEAD: usize = 512;

/// A message that is due sooner may be taken before this transaction commits. Whoever takes it would not see the messages
/// behind it, and could not unmark them.
const NOT_SOON: Duration = Duration::from_secs(30);

pub(super) async fn park(
    tx: &mut MySqlTx,
    sql: &Statements,
    messages: &[(&PendingMessage, Duration)],
) -> Result<Vec<bool>> {
    let mut rows: Vec<NewRow> = messages
        .iter()
        .map(|&(pending, delay)| NewRow::new(pending, delay))
        .collect();
    let Some(largest) = rows.iter().map(NewRow::size).max() else {
        return Ok(Vec::new());
    };
    let limit = tx.max_allowed_packet().await?;
    if largest > limit {
        return Err(error::too_large("the message", largest, limit));
    }
    let group = &messages[0].0.group;
    mark_followers(tx, sql, group, &mut rows).await?;
    let mut parked = Vec::with_capacity(rows.len());
    for rows in rows.chunks_mut(ROWS_PER_INSERT.min(limit / largest)) {
        if !parked.contains(&false) && tx.insert(insert(sql, rows)).await? {
            parked.extend(vec![true; rows.len()]);
            continue;
        }
        // Some message has a row already. It may not be parked, so the marks cannot be trusted from here on.
        for row in rows {
            row.is_behind = false;
            let message = &row.pending.message;
            let make_room = sql.pending.make_room(group, message.id.as_uuid(), message.token);
            tx.script(vec![make_room]).await?;
            if let Some(traces) = &mut tx.traces {
                traces.keep(group, message.id.as_uuid());
            }
            // If the old row is still there, someone holds a lease on the message.
            parked.push(tx.insert(insert(sql, std::slice::from_ref(row))).await?);
        }
    }
    let times = tx.unfinished.clone();
    unfinished::dismiss_at(tx, &sql.records, &times).await?;
    Ok(parked)
}

/// Marks the rows that will be behind a waiting message.
async fn mark_followers(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    rows: &mut [NewRow<'_>],
) -> Result<()> {
    let keys: Vec<&[u8]> = rows.iter().filter_map(NewRow::ordering_key).collect();
    let mut waiting: HashSet<Vec<u8>> = ordering::first_messages(tx, sql, group, &keys)
        .await?
        .into_iter()
        .filter(|(_, queue)| queue[0].is_waiting() && queue[0].due_in >= NOT_SOON)
        .map(|(key, _)| key)
        .collect();
    for row in rows {
        if let (Some(key), PendingState::Waiting) = (row.ordering_key(), row.pending.state) {
            row.is_behind = !waiting.insert(key.to_vec());
        }
    }
    Ok(())
}

fn insert(sql: &Statements, rows: &[NewRow]) -> MySqlQuery {
    // A server allows a limited number of prepared statements, so keep only the usual one.
    let query = sqlx::query(AssertSqlSafe(sql.pending.park(rows.len()))).persistent(rows.len() == 1);
    rows.iter().fold(query, |query, row| row.bind(query))
}

pub(super) struct NewRow<'m> {
    pending: &'m PendingMessage,
    /// `None` for a dead letter.
    delay: Option<Duration>,
    ordering_key: Option<Cow<'m, str>>,
    headers: String,
    is_behind: bool,
}

impl<'m> NewRow<'m> {
    pub(super) fn new(pending: &'m PendingMessage, delay: Duration) -> Self {
        Self {
            pending,
            delay: (pending.state != PendingState::Dead).then_some(delay),
            ordering_key: pending.ordering_key.as_deref().map(stored_ordering_key),
            headers: pending.message.headers.to_json(),
            is_behind: false,
        }
    }

    fn ordering_key(&self) -> Option<&[u8]> {
        self.ordering_key.as_deref().map(str::as_bytes)
    }

    /// Returns the last columns.
    fn contents(&self) -> [&[u8]; 6] {
        let message = &self.pending.message;
        [
            message.original_id.as_bytes(),
            self.pending.error.as_bytes(),
            message.subject.as_bytes(),
            message.origin.as_bytes(),
            self.headers.as_bytes(),
            &message.payload,
        ]
    }

    /// Returns an upper limit for the row's bytes in a request.
    pub(super) fn size(&self) -> usize {
        let values = self.contents().into_iter().chain(self.ordering_key());
        ROW_OVERHEAD + values.map(<[u8]>::len).sum::<usize>()
    }

    pub(super) fn bind(&self, query: MySqlQuery) -> MySqlQuery {
        let message = &self.pending.message;
        let query = bind_key(query, &self.pending.key())
            .bind(self.pending.state.as_str())
            .bind(i64::from(message.attempt))
            .bind(self.delay.map(duration_to_micros))
            .bind(message.token)
            .bind(message.published_at.map(ticks))
            .bind(self.is_behind)
            .bind(self.ordering_key.is_some())
            .bind(self.ordering_key());
        self.contents().into_iter().fold(query, MySqlQuery::bind)
    }
}
