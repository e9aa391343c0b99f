//! Undoes an enqueue that has failed or was cancelled in the caller's transaction. The server undoes only a failed
//! statement, and a caller that commits anyway would store records without their messages.
//!
//! The savepoint is sqlx's, because dropping that queues its rollback in front of the connection's next statement.

use std::mem::ManuallyDrop;

use inbox_core::Result;
use sqlx::{Connection, MySql, MySqlConnection, Transaction};

use crate::connection::script;
use crate::error::{self, may_have_rolled_back, number};

/// Runs `work` in a savepoint of an open transaction, and keeps its changes only if it succeeds.
pub(crate) async fn all_or_nothing<T>(
    conn: &mut MySqlConnection,
    work: impl AsyncFnOnce(&mut MySqlConnection) -> Result<T>,
) -> Result<T> {
    let attempt = match begin(conn).await {
        Ok(mut savepoint) => Ok(match work(&mut savepoint).await {
            Ok(value) => savepoint.commit().await.map(|()| value).map_err(error::of_statement),
            Err(error) => Err(error),
        }),
        Err(error) => Err(error),
    };
    // Otherwise, the connection keeps the memory of large messages when it returns to the pool.
    conn.shrink_buffers();
    let (error, is_safe) = match attempt {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => (error, conn.flush().await.err().as_ref().is_none_or(has_ended)),
        // sqlx rolls back the whole transaction, and would commit each further statement by itself.
        Err(error) => {
            let is_safe = has_ended(&error);
            (error::of_statement(error), is_safe)
        }
    };
    if !is_safe {
        // Nothing else keeps the caller from going on. The reply is always an error.
        let _ = script::try_run(conn, vec!["KILL CONNECTION_ID()".into()]).await;
    }
    Err(error)
}

async fn begin(conn: &mut MySqlConnection) -> sqlx::Result<Transaction<'_, MySql>> {
    // A cancellation leaks this small future. If it were dropped, sqlx would roll back the whole transaction in silence.
    let mut begin = ManuallyDrop::new(Box::pin(conn.begin()));
    let savepoint = begin.as_mut().await;
    drop(ManuallyDrop::into_inner(begin));
    savepoint
}

/// Returns whether the error of a savepoint shows that the server has ended the transaction by itself.
fn has_ended(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::BeginFailed) || may_have_rolled_back(number(error))
}
