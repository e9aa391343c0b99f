//! Runs many statements in one round trip, and reads the server's replies.

use futures_util::TryStreamExt;
use inbox_core::Result;
use inbox_core::uuid::Uuid;
use sqlx::mysql::MySqlRow;
use sqlx::{AssertSqlSafe, Decode, Either, MySql, MySqlConnection, Row, Type, raw_sql};

use crate::error;

/// The size in bytes after which further statements take another round trip. It is far below the default
/// `max_allowed_packet`.
const REQUEST_SIZE: usize = 256 * 1024;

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
pub(crate) async fn run(conn: &mut MySqlConnection, statements: Vec<String>) -> sqlx::Result<Replies> {
    let mut replies = Replies::default();
    let mut statements = statements.into_iter();
    while let Some(mut request) = statements.next() {
        while request.len() < REQUEST_SIZE
            && let Some(next) = statements.next()
        {
            request.push_str("; ");
            request.push_str(&next);
        }
        replies.collect(conn, request).await?;
    }
    Ok(replies)
}

/// Reads a column.
pub(crate) fn get<'r, T: Decode<'r, MySql> + Type<MySql>>(row: &'r MySqlRow, column: usize) -> Result<T> {
    row.try_get(column).map_err(error::of_statement)
}

/// Reads a column of a statement that was not prepared, if its type differs between MySQL and MariaDB.
pub(crate) fn parse<'r, T: Decode<'r, MySql>>(row: &'r MySqlRow, column: usize) -> Result<T> {
    row.try_get_unchecked(column).map_err(error::of_statement)
}
