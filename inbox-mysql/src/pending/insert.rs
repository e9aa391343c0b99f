//! Inserts pending messages, in as few requests as the server accepts.

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use inbox_core::store::Blocker;
use inbox_core::{PendingMessage, PendingState, Result, duration_to_micros, stored_ordering_key};
use sqlx::{AssertSqlSafe, MySqlConnection};

use super::sql::Statements;
use crate::connection::script::{self, Protocol, REQUEST_SIZE, SendMode};
use crate::connection::{last_insert_id, statement_log};
use crate::error;
use crate::schema::fragments::{EPOCH, MySqlQuery, NOW, bind_key, literal, ticks};

const ROWS_PER_INSERT: usize = 500;

/// The size limit for a multi-row `INSERT`. The server may accept up to a gigabyte, but a request is copied several
/// times on its way there.
const BYTES_PER_INSERT: usize = 4 << 20;

/// An upper bound on the bytes that a row needs for its id, group, numeric columns and length prefixes.
const ROW_OVERHEAD: usize = 512;

/// An upper bound on the size of an `INSERT` statement without its rows, in bytes.
const STATEMENT_OVERHEAD: usize = 1_024;

/// Inserts pending rows, and splits them into requests that fit the server's packet limit.
pub(super) struct Inserts<'s> {
    sql: &'s Statements,
    protocol: Protocol,
    /// The number of bytes in a request that are available for rows.
    row_budget: usize,
}

impl<'s> Inserts<'s> {
    /// Fails if any row is larger than `limit`, the maximum request size in bytes.
    pub(super) fn new(sql: &'s Statements, protocol: Protocol, limit: usize, rows: &[NewRow]) -> Result<Self> {
        match rows.iter().map(NewRow::size).max() {
            Some(largest) if largest > limit => Err(error::too_large("the message", largest, limit)),
            _ => Ok(Self {
                sql,
                protocol,
                row_budget: limit.saturating_sub(STATEMENT_OVERHEAD).max(ROW_OVERHEAD),
            }),
        }
    }

    /// Like [`new`](Self::new), for [`Protocol::Text`]. Queries `max_allowed_packet` only if the rows are large.
    pub(super) async fn as_text(
        conn: &mut MySqlConnection,
        sql: &'s Statements,
        send_mode: SendMode,
        rows: &[NewRow<'_>],
    ) -> Result<Self> {
        let protocol = Protocol::Text(send_mode);
        let sizes = rows.iter().map(|row| row.size_in(protocol));
        let limit = match sizes.fold(0, usize::saturating_add) {
            ..=REQUEST_SIZE => REQUEST_SIZE,
            _ => script::max_allowed_packet(conn).await?,
        };
        Self::new(sql, protocol, limit, rows)
    }

    /// Inserts rows in order, and stops at the first request that hits a duplicate key. Returns the number of rows
    /// inserted.
    ///
    /// If several waiting rows share an ordering key, all but the first get the `is_behind` flag, which makes the
    /// search for due messages skip them.
    pub(super) async fn insert_new(&self, conn: &mut MySqlConnection, rows: &mut [NewRow<'_>]) -> Result<usize> {
        let mut seen_keys = HashSet::new();
        for row in rows.iter_mut().filter(|row| row.state == PendingState::Waiting) {
            row.is_behind = row.ordering_key.clone().is_some_and(|key| !seen_keys.insert(key));
        }
        let mut inserted = 0;
        while inserted < rows.len() {
            let request = self.next_request(&rows[inserted..]);
            if !self.insert(conn, request).await? {
                break;
            }
            inserted += request.len();
        }
        // `is_behind` hides a row from consumers until the row ahead of it is dequeued. For the rows that were not
        // inserted, the row ahead may never be stored, so clear the flag.
        for row in &mut rows[inserted..] {
            row.is_behind = false;
        }
        Ok(inserted)
    }

    /// Inserts a row, replacing the message's existing row if there is one. Returns `false` if someone else holds a
    /// lease on the existing row.
    pub(super) async fn replace(&self, conn: &mut MySqlConnection, row: &NewRow<'_>) -> Result<bool> {
        let PendingMessage { group, message, .. } = row.pending;
        let delete_replaceable = self.sql.delete_replaceable(group, message.id.as_uuid(), message.token);
        script::run(conn, vec![delete_replaceable]).await?;
        self.insert(conn, std::slice::from_ref(row)).await
    }

    /// Returns the longest prefix of `rows` that fits in one request, but always at least one row.
    fn next_request<'r, 'm>(&self, rows: &'r [NewRow<'m>]) -> &'r [NewRow<'m>] {
        let mut size = 0_usize;
        let fitting = rows.iter().take(ROWS_PER_INSERT).take_while(|row| {
            size = size.saturating_add(row.size_in(self.protocol));
            size <= self.row_budget.min(BYTES_PER_INSERT)
        });
        &rows[..fitting.count().max(1)]
    }

    /// Returns `false` and inserts nothing if one of the rows exists.
    async fn insert(&self, conn: &mut MySqlConnection, rows: &[NewRow<'_>]) -> Result<bool> {
        match self.protocol {
            Protocol::Prepared => {
                // Cache only the common single-row statement, because the server limits the number of prepared
                // statements.
                let query = sqlx::query(AssertSqlSafe(self.sql.park(rows.len()))).persistent(rows.len() == 1);
                let query = rows.iter().fold(query, |query, row| row.bind(query));
                script::is_inserted(query.execute(conn).await)
            }
            Protocol::Text(send_mode) => statement_log::hidden(self.insert_as_text(conn, send_mode, rows)).await,
        }
    }

    async fn insert_as_text(&self, conn: &mut MySqlConnection, mode: SendMode, rows: &[NewRow<'_>]) -> Result<bool> {
        let fits = rows.iter().all(|row| row.size_in(self.protocol) <= self.row_budget);
        if fits && !statement_log::bypasses_tracing() {
            let values = |row: &NewRow| row.in_script(&row.contents().map(literal));
            let insert = self.sql.insert(&rows.iter().map(values).collect::<Vec<_>>());
            return script::is_inserted(last_insert_id::preserving(conn, mode, vec![insert]).await);
        }
        // Send the contents ahead in user variables. A row that is too large as hex literals can then go in pieces. And
        // if the INSERT waits for a lock, the slow statement that sqlx logs contains no payload.
        let variables_of = |row| std::array::from_fn(|column| format!("@inbox_content_{row}_{column}"));
        let variables: Vec<[String; 8]> = (0..rows.len()).map(variables_of).collect();
        let contents = rows.iter().flat_map(NewRow::contents);
        let contents: Vec<(&String, &[u8])> = variables.iter().flatten().zip(contents).collect();
        let clear = set_variables(contents.iter().map(|&(variable, _)| (variable, &[][..])));
        let mut fill = Vec::new();
        if fits {
            fill.push(set_variables(contents.into_iter()));
        } else {
            fill.push(clear.clone());
            for (variable, content) in contents {
                let append = |part| format!("SET {variable} = CONCAT({variable}, {})", literal(part));
                fill.extend(content.chunks(self.row_budget / 2).map(append));
            }
        }
        SendMode::OneByOne.run(conn, fill).await?;
        let values = rows
            .iter()
            .zip(&variables)
            .map(|(row, variables)| row.in_script(variables));
        let insert = self.sql.insert(&values.collect::<Vec<_>>());
        // Clear the variables, or the server would hold their memory for the life of the connection.
        let inserted = last_insert_id::preserving(conn, mode, vec![insert, clear.clone()]).await;
        let is_inserted = script::is_inserted(inserted)?;
        if !is_inserted {
            script::run(conn, vec![clear]).await?;
        }
        Ok(is_inserted)
    }
}

fn set_variables<'v>(values: impl Iterator<Item = (&'v String, &'v [u8])>) -> String {
    let assignments = values.map(|(variable, value)| format!("{variable} = {}", literal(value)));
    format!("SET {}", assignments.collect::<Vec<_>>().join(", "))
}

pub(super) struct NewRow<'m> {
    pub(super) pending: &'m PendingMessage,
    /// The value for the `state` column. A dead letter that must hold up later messages with its ordering key is stored
    /// as waiting or running, because only rows in those states count as queued.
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
        let unchanged = (pending.state, pending.message.token);
        let (state, token) = Blocker::of(pending).map_or(unchanged, |row| (row.state, row.token));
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

    pub(super) fn all(messages: &[(&'m PendingMessage, Duration)]) -> Vec<Self> {
        let row = |&(pending, delay)| Self::new(pending, delay);
        messages.iter().map(row).collect()
    }

    fn ordering_key(&self) -> Option<&[u8]> {
        self.ordering_key.as_deref().map(str::as_bytes)
    }

    /// Returns the variable-length values that make up the last eight columns of the `INSERT`.
    fn contents(&self) -> [&[u8]; 8] {
        let message = &self.pending.message;
        [
            message.original_id.as_bytes(),
            self.pending.error.as_bytes(),
            message.subject.as_bytes(),
            message.origin.as_bytes(),
            self.pending.lane.as_bytes(),
            self.pending.notes.as_bytes(),
            self.headers.as_bytes(),
            &message.payload,
        ]
    }

    /// Returns an upper bound on the row's size in a prepared statement's request, in bytes.
    fn size(&self) -> usize {
        let values = self.contents().into_iter().chain(self.ordering_key());
        ROW_OVERHEAD + values.map(<[u8]>::len).sum::<usize>()
    }

    /// Returns an upper bound on the row's size in a request that uses `protocol`. Hex literals take two digits per
    /// byte.
    fn size_in(&self, protocol: Protocol) -> usize {
        match protocol {
            Protocol::Prepared => self.size(),
            Protocol::Text(_) => self.size().saturating_mul(2),
        }
    }

    /// Returns the row as a `VALUES` tuple of literals. `contents` holds the literals or user variables for the last
    /// eight columns.
    fn in_script(&self, contents: &[String; 8]) -> String {
        let PendingMessage { group, message, .. } = self.pending;
        let number = |number: Option<i64>| number.map_or("NULL".into(), |number| number.to_string());
        format!(
            "({}, {}, '{}', {}, {NOW} + INTERVAL {} MICROSECOND, {}, {EPOCH} + INTERVAL {} MICROSECOND, {}, {}, {})",
            literal(message.id.as_uuid()),
            literal(group.as_str()),
            self.state.as_str(),
            message.attempt,
            number(self.delay.map(duration_to_micros)),
            self.token,
            number(message.published_at.map(ticks)),
            self.is_behind,
            self.ordering_key().map_or("NULL".into(), literal),
            contents.join(", ")
        )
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
