//! Runs many statements in one round trip, and reads the server's replies.

use futures_util::TryStreamExt;
use inbox_core::Result;
use inbox_core::uuid::Uuid;
use sqlx::mysql::MySqlRow;
use sqlx::{AssertSqlSafe, Decode, Either, FromRow, MySql, MySqlConnection, Row, Type, raw_sql};

use crate::error;

/// The size in bytes after which further statements take another round trip. It is far below the default
/// `max_allowed_packet`.
pub(crate) const REQUEST_SIZE: usize = 256 * 1024;

/// What the server has replied to some statements.
#[derive(Default)]
pub(crate) struct Replies {
    /// The rows of all statements.
    pub(crate) rows: Vec<MySqlRow>,
    /// The number of changed rows, for each statement that has succeeded.
    pub(crate) changed: Vec<u64>,
}

impl Replies {
    /// Runs statements that are separated by semicolons, and adds their replies. The server stops at the first error.
    pub(crate) async fn collect(&mut self, conn: &mut MySqlConnection, sql: String) -> sqlx::Result<()> {
        self.collect_until(conn, sql, usize::MAX).await
    }

    /// Like [`collect`](Self::collect), but stops reading when it has the replies of this many statements.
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

/// Runs statements in their order. Takes no round trip if there are none.
pub(crate) async fn run(conn: &mut MySqlConnection, statements: Vec<String>) -> Result<Replies> {
    SendMode::Pipelined.run(conn, statements).await
}

/// Like [`run`], for callers that look at the driver's error.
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
    // The driver notes the end of the request only when it is asked for more.
    while replies.try_next().await?.is_some() {}
    Ok(results)
}

/// Whether statements that write may share a request.
///
/// If another node of Galera aborts a transaction between two statements of a request, the server runs the remaining ones,
/// and reports the abort instead of the last reply. But a statement that runs with autocommit is stored by itself, and makes
/// the server forget the abort. Only a `SELECT` does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendMode {
    Pipelined,
    OneByOne,
}

impl SendMode {
    /// Runs statements in their order.
    pub(crate) async fn run(self, conn: &mut MySqlConnection, statements: Vec<String>) -> Result<Replies> {
        let requests = match self {
            Self::Pipelined => requests(statements),
            Self::OneByOne => statements,
        };
        send(conn, requests).await.map_err(error::of_statement)
    }
}

async fn send(conn: &mut MySqlConnection, requests: Vec<String>) -> sqlx::Result<Replies> {
    let mut replies = Replies::default();
    for request in requests {
        replies.collect(conn, request).await?;
    }
    Ok(replies)
}

/// How the values of a statement reach the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Prepared,
    /// As literals. This is for calls that applications can cancel before they use the connection again. If sqlx is cancelled
    /// while it prepares a statement, it misreads the reply later, and the connection hangs.
    Text,
}

/// Joins statements to as few requests as the server accepts.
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

/// Returns `false` if an `INSERT` has failed because one of its rows exists.
pub(crate) fn is_inserted<T>(result: sqlx::Result<T>) -> Result<bool> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error::is_duplicate(&error) => Ok(false),
        Err(error) => Err(error::of_statement(error)),
    }
}

/// Returns the size in bytes of the largest request. After a larger one, the server closes the connection, which looks
/// like an outage.
pub(crate) async fn max_allowed_packet(conn: &mut MySqlConnection) -> Result<usize> {
    let replies = run(conn, vec!["SELECT @@max_allowed_packet".into()]).await?;
    Ok(parse::<u32>(&replies.rows[0], 0)? as usize)
}

/// Fails if a request with `size` bytes is too large. Takes a round trip only for large ones.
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

/// Reads a column of a statement that was not prepared, if its type differs between MySQL and MariaDB.
pub(crate) fn parse<'r, T: Decode<'r, MySql>>(row: &'r MySqlRow, column: usize) -> Result<T> {
    row.try_get_unchecked(column).map_err(error::of_statement)
}
