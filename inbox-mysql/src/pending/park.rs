//! Inserts pending messages.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::Blocker;
use inbox_core::{PendingMessage, PendingState, Result, duration_to_micros, stored_ordering_key};
use sqlx::{AssertSqlSafe, MySqlConnection};

use super::ordering::Queues;
use crate::row::{Entry, ticks};
use crate::sql::{MySqlQuery, Pending, Statements, bind_key};
use crate::tx::MySqlTx;
use crate::{error, script, unfinished};

const ROWS_PER_INSERT: usize = 500;

/// More than the bytes that a row needs for its id, group, numbers and lengths.
const ROW_OVERHEAD: usize = 512;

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
    let inserted = insert_new(&mut tx.conn, &sql.pending, &mut rows, limit).await;
    let mut parked = vec![true; tx.close_if_broken(inserted)?];

    let rest = &rows[parked.len()..];
    let find = |row: &NewRow| sql.queue.find(group, row.pending.message.id.as_uuid());
    let old = Entry::select(tx, rest.iter().map(find).collect()).await?;
    for row in rest {
        let is_parked = replace(&mut tx.conn, &sql.pending, row).await;
        parked.push(tx.close_if_broken(is_parked)?);
        if let Some(traces) = &mut tx.traces {
            traces.keep(group, row.pending.message.id.as_uuid());
        }
    }
    let keys = old.into_iter().filter_map(|entry| entry.ordering_key).collect();
    Queues::new(tx, sql, group).hand_over(keys).await?;
    let times = tx.unfinished.clone();
    unfinished::dismiss_at(tx, &sql.records, &times).await?;
    Ok(parked)
}

/// Inserts rows in requests of at most `limit` bytes, up to the first request in which a message has a row already. Returns
/// how many it has inserted. Marks those that are behind a waiting one among them.
pub(super) async fn insert_new(
    conn: &mut MySqlConnection,
    sql: &Pending,
    rows: &mut [NewRow<'_>],
    limit: usize,
) -> Result<usize> {
    let mut guarded = HashSet::new();
    for row in rows.iter_mut().filter(|row| row.state == PendingState::Waiting) {
        row.is_behind = row.ordering_key.clone().is_some_and(|key| !guarded.insert(key));
    }
    let largest = rows.iter().map(NewRow::size).max().unwrap_or(1);
    let mut inserted = 0;
    for chunk in rows.chunks((limit / largest).clamp(1, ROWS_PER_INSERT)) {
        if !script::insert(conn, insert(sql, chunk)).await? {
            break;
        }
        inserted += chunk.len();
    }
    // The guards of the others may not be stored.
    for row in &mut rows[inserted..] {
        row.is_behind = false;
    }
    Ok(inserted)
}

/// Inserts a row in place of the message's old one, if there is any. Returns `false` if someone holds a lease on it.
pub(super) async fn replace(conn: &mut MySqlConnection, sql: &Pending, row: &NewRow<'_>) -> Result<bool> {
    let PendingMessage { group, message, .. } = row.pending;
    let make_room = sql.make_room(group, message.id.as_uuid(), message.token);
    script::run(conn, vec![make_room]).await.map_err(error::of_statement)?;
    script::insert(conn, insert(sql, std::slice::from_ref(row))).await
}

fn insert(sql: &Pending, rows: &[NewRow]) -> MySqlQuery {
    // A server allows a limited number of prepared statements, so keep only the usual one.
    let query = sqlx::query(AssertSqlSafe(sql.park(rows.len()))).persistent(rows.len() == 1);
    rows.iter().fold(query, |query, row| row.bind(query))
}

pub(super) struct NewRow<'m> {
    pub(super) pending: &'m PendingMessage,
    /// As it is stored.
    state: PendingState,
    token: i64,
    /// `None` for a dead letter.
    delay: Option<Duration>,
    ordering_key: Option<Cow<'m, str>>,
    headers: String,
    is_behind: bool,
}

impl<'m> NewRow<'m> {
    pub(super) fn new(pending: &'m PendingMessage, delay: Duration) -> Self {
        let as_it_is = (pending.state, pending.message.token);
        let (state, token) = Blocker::of(pending).map_or(as_it_is, |row| (row.state, row.token));
        Self {
            pending,
            state,
            token,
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

    fn bind(&self, query: MySqlQuery) -> MySqlQuery {
        let message = &self.pending.message;
        let query = bind_key(query, &self.pending.key())
            .bind(self.state.as_str())
            .bind(i64::from(message.attempt))
            .bind(self.delay.map(duration_to_micros))
            .bind(self.token)
            .bind(message.published_at.map(ticks))
            .bind(self.is_behind)
            .bind(self.ordering_key.is_some())
            .bind(self.ordering_key());
        self.contents().into_iter().fold(query, MySqlQuery::bind)
    }
}
