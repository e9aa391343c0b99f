//! Sends a message's contents as a bound value, for processes in which we cannot [hide](super::statement_log) a
//! statement. sqlx never logs bound values.

use futures_util::FutureExt;
use sqlx::{Executor, MySqlConnection, SqlSafeStr, raw_sql};

use super::script::{REQUEST_SIZE, Replies};

/// The only statement that an enqueue ever prepares. It must have exactly one parameter; see [`prepare`].
const BIND: &str = "SET @inbox_bound = CAST(? AS BINARY)";

/// Returns whether `request` is the `SET` with which an enqueue sends contents ahead of its `INSERT`.
pub(super) fn is_assignment(request: &str) -> bool {
    request.starts_with("SET @inbox_content_")
}

/// Runs such a `SET`. The bytes of its literals go to the server as one bound value, and each literal becomes a slice
/// of that value.
pub(super) async fn assign(conn: &mut MySqlConnection, request: &str, replies: &mut Replies) -> sqlx::Result<()> {
    let mut assignments = request["SET @".len()..].split(", @").peekable();
    while assignments.peek().is_some() {
        let (mut sql, mut bytes) = (String::from("SET "), Vec::new());
        // The server copies the whole value for each slice, so keep a value with many slices small.
        while let Some(assignment) =
            assignments.next_if(|next| bytes.is_empty() || bytes.len() + next.len() <= REQUEST_SIZE)
        {
            sql.extend(["@", &move_literal(assignment, &mut bytes), ", "]);
        }
        if !bytes.is_empty() {
            prepare(conn).await?;
            sqlx::query(BIND).bind(bytes).execute(&mut *conn).await?;
        }
        replies.collect(conn, sql + "@inbox_bound = NULL").await?;
    }
    Ok(())
}

/// Appends the value of the assignment's literal to `bytes`, and returns the assignment with a slice in its place.
fn move_literal(assignment: &str, bytes: &mut Vec<u8>) -> String {
    let parts = assignment.split_once("x'").and_then(|(before, rest)| {
        let (digits, after) = rest.split_once('\'')?;
        Some((before, hex::decode(digits).ok()?, after))
    });
    match parts {
        Some((before, value, after)) if !value.is_empty() => {
            let start = bytes.len() + 1;
            bytes.extend_from_slice(&value);
            format!("{before}SUBSTRING(@inbox_bound, {start}, {}){after}", value.len())
        }
        _ => assignment.into(),
    }
}

/// Prepares [`BIND`], unless the connection has cached it.
///
/// If sqlx is canceled while it prepares a statement, the next query misreads the leftover reply and hangs. We then
/// kill the connection. The reply for one parameter is too short to pass for a result, so that query fails instead.
async fn prepare(conn: &mut MySqlConnection) -> sqlx::Result<()> {
    struct KillOnDrop<'c> {
        conn: &'c mut MySqlConnection,
        is_armed: bool,
    }

    impl Drop for KillOnDrop<'_> {
        fn drop(&mut self) {
            if self.is_armed {
                // The first poll puts the request in the connection's write buffer.
                let _ = self.conn.execute(raw_sql("KILL CONNECTION_ID()")).now_or_never();
            }
        }
    }

    let mut guard = KillOnDrop { conn, is_armed: true };
    let prepared = guard.conn.prepare(BIND.into_sql_str()).await;
    guard.is_armed = false;
    prepared.map(drop)
}
