//! Runs many statements in one round trip, and reads the server's replies.

use futures_util::TryStreamExt;
use inbox_core::Result;
use inbox_core::uuid::Uuid;
use sqlx::mysql::MySqlRow;
use sqlx::{AssertSqlSafe, Decode, Either, FromRow, MySql, MySqlConnection, Row, Type, raw_sql};

use super::server::{Features, Replication};
use super::{contents, statement_log};
use crate::error;

/// Once a request reaches this many bytes, further statements go into a new request. The value is far below the default
/// `max_allowed_packet`.
pub(crate) const REQUEST_SIZE: usize = 256 * 1024;

/// The server's replies to a sequence of statements.
#[derive(Default)]
pub(crate) struct Replies {
    /// The rows of all statements.
    pub(crate) rows: Vec<MySqlRow>,
    /// The affected row count of each statement that succeeded.
    pub(crate) changed: Vec<u64>,
}

impl Replies {
    /// Runs semicolon-separated statements and appends their replies to `self`. The server stops at the first error.
    pub(crate) async fn collect(&mut self, conn: &mut MySqlConnection, sql: String) -> sqlx::Result<()> {
        self.collect_until(conn, sql, usize::MAX).await
    }

    /// Like [`collect`](Self::collect), but stops reading once `self` holds the replies to `count` statements.
    pub(crate) async fn collect_until(
        &mut self,
        conn: &mut MySqlConnection,
        sql: String,
        count: usize,
    ) -> sqlx::Result<()> {
        let mut replies = raw_sql(AssertSqlSafe(sql)).fetch_many(conn);
        while self.changed.len() < count
            && let Some(reply) = replies.try_next().await?
        {
            match reply {
                Either::Left(done) => self.changed.push(done.rows_affected()),
                Either::Right(row) => self.rows.push(row),
            }
        }
        Ok(())
    }

    /// Returns the message ids in the first column.
    pub(crate) fn ids<C: FromIterator<Uuid>>(&self) -> Result<C> {
        self.rows.iter().map(|row| get(row, 0)).collect()
    }
}

/// Runs statements in order, in as few requests as possible. An empty list costs no round trip.
pub(crate) async fn run(conn: &mut MySqlConnection, statements: Vec<String>) -> Result<Replies> {
    SendMode::Pipelined.run(conn, statements).await
}

/// Like [`run`], but returns the raw sqlx error for the caller to inspect.
pub(crate) async fn try_run(conn: &mut MySqlConnection, statements: Vec<String>) -> sqlx::Result<Replies> {
    send(conn, requests(statements)).await
}

/// Runs queries in one round trip, and returns the rows of each.
pub(crate) async fn rows_of_each<const N: usize>(
    conn: &mut MySqlConnection,
    queries: [&str; N],
) -> sqlx::Result<[Vec<MySqlRow>; N]> {
    let mut replies = raw_sql(AssertSqlSafe(queries.join("; "))).fetch_many(conn);
    let mut results = [const { Vec::new() }; N];
    for rows in &mut results {
        while let Some(Either::Right(row)) = replies.try_next().await? {
            rows.push(row);
        }
    }
    // Read the stream to its end, or sqlx does not register that the request has finished.
    while replies.try_next().await?.is_some() {}
    Ok(results)
}

/// Whether several write statements may be sent in one request. Doing so is unsafe on Galera while autocommit is on.
///
/// Another Galera node can abort our transaction between two statements of a request. The server still runs the
/// remaining statements. With autocommit off, it then reports the abort in place of the last reply. With autocommit on,
/// each remaining write commits by itself, and the abort is never reported. Any statement other than a `SELECT` hides
/// the abort in this way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendMode {
    Pipelined,
    OneByOne,
}

impl SendMode {
    /// Returns the mode for a transaction that may belong to the application, which usually leaves autocommit on.
    pub(crate) const fn for_caller(features: Features) -> Self {
        match features.replication {
            Replication::Galera => Self::OneByOne,
            Replication::None | Replication::Async | Replication::SemiSync => Self::Pipelined,
        }
    }

    /// Runs statements in order, either pipelined or with one request each.
    pub(crate) async fn run(self, conn: &mut MySqlConnection, statements: Vec<String>) -> Result<Replies> {
        self.try_run(conn, statements).await.map_err(error::of_statement)
    }

    /// Like [`run`](Self::run), but returns the raw sqlx error for the caller to inspect.
    pub(crate) async fn try_run(self, conn: &mut MySqlConnection, statements: Vec<String>) -> sqlx::Result<Replies> {
        let requests = match self {
            Self::Pipelined => requests(statements),
            Self::OneByOne => statements,
        };
        send(conn, requests).await
    }
}

async fn send(conn: &mut MySqlConnection, requests: Vec<String>) -> sqlx::Result<Replies> {
    let mut replies = Replies::default();
    for request in requests {
        if contents::is_assignment(&request) && statement_log::bypasses_tracing() {
            Box::pin(contents::assign(conn, &request, &mut replies)).await?;
        } else {
            replies.collect(conn, request).await?;
        }
    }
    Ok(replies)
}

/// How the values of a statement reach the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Prepared,
    /// Values are inlined as literals, so no statement is prepared. We use this in calls that the application may
    /// cancel. If sqlx is cancelled while preparing a statement, the next query on that connection misreads the
    /// leftover reply and hangs.
    Text(SendMode),
}

/// Joins statements into as few requests as possible, starting a new request after [`REQUEST_SIZE`] bytes.
pub(crate) fn requests(statements: Vec<String>) -> Vec<String> {
    let mut requests: Vec<String> = Vec::new();
    for statement in statements {
        match requests.last_mut().filter(|request| request.len() < REQUEST_SIZE) {
            Some(request) => request.extend(["; ", &statement]),
            None => requests.push(statement),
        }
    }
    requests
}

/// Maps the result of an `INSERT` to `true` on success and `false` on a duplicate key error.
pub(crate) fn is_inserted<T>(result: sqlx::Result<T>) -> Result<bool> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error::is_duplicate(&error) => Ok(false),
        Err(error) => Err(error::of_statement(error)),
    }
}

/// Returns the maximum request size in bytes. The server closes the connection on a larger request, which would be
/// mistaken for an outage.
pub(crate) async fn max_allowed_packet(conn: &mut MySqlConnection) -> Result<usize> {
    let replies = run(conn, vec!["SELECT @@max_allowed_packet".into()]).await?;
    Ok(parse::<u32>(&replies.rows[0], 0)? as usize)
}

/// Returns the connection's current database, if it has one.
pub(crate) async fn current_database(conn: &mut MySqlConnection) -> Result<Option<String>> {
    parse(&run(conn, vec!["SELECT DATABASE()".into()]).await?.rows[0], 0)
}

/// Fails if a request of `size` bytes would exceed `max_allowed_packet`. Queries the server only if `size` is above
/// [`REQUEST_SIZE`].
pub(crate) async fn check_size(conn: &mut MySqlConnection, what: &str, size: usize) -> Result<()> {
    if size > REQUEST_SIZE {
        let limit = max_allowed_packet(conn).await?;
        if size > limit {
            return Err(error::too_large(what, size, limit));
        }
    }
    Ok(())
}

/// Reads the first columns as a tuple.
pub(crate) fn columns<'r, T: FromRow<'r, MySqlRow>>(row: &'r MySqlRow) -> Result<T> {
    T::from_row(row).map_err(error::of_statement)
}

/// Reads a column.
pub(crate) fn get<'r, T: Decode<'r, MySql> + Type<MySql>>(row: &'r MySqlRow, column: usize) -> Result<T> {
    row.try_get(column).map_err(error::of_statement)
}

/// Reads a column without sqlx's type check, for unprepared statements whose column type differs between MySQL and
/// MariaDB.
pub(crate) fn parse<'r, T: Decode<'r, MySql>>(row: &'r MySqlRow, column: usize) -> Result<T> {
    row.try_get_unchecked(column).map_err(error::of_statement)
}
