//! Uses a savepoint to undo a failed or cancelled enqueue in the application's transaction.
//!
//! An enqueue first inserts a deduplication record, then the message. If the second insert fails, the server rolls back
//! only that statement. Without the savepoint, an application that commits anyway would store the record but lose the
//! message.
//!
//! We use sqlx's savepoint type because dropping it queues a rollback ahead of the connection's next statement.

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
    // Without this, the connection would return to the pool with buffers sized for the largest message.
    conn.shrink_buffers();
    let (error, is_safe) = match attempt {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => (error, conn.flush().await.err().as_ref().is_none_or(has_ended)),
        // Creating the savepoint failed. sqlx then rolls back the whole transaction, and the application's later
        // statements would each autocommit.
        Err(error) => {
            let is_safe = has_ended(&error);
            (error::of_statement(error), is_safe)
        }
    };
    if !is_safe {
        // Killing our own connection is the only way to stop the application from continuing with a broken transaction.
        // The statement always returns an error.
        let _ = script::try_run(conn, vec!["KILL CONNECTION_ID()".into()]).await;
    }
    Err(error)
}

async fn begin(conn: &mut MySqlConnection) -> sqlx::Result<Transaction<'_, MySql>> {
    // If the future of `conn.begin()` is dropped before it completes, sqlx silently rolls back the whole transaction.
    // `ManuallyDrop` makes a cancellation leak this small future instead.
    let mut begin = ManuallyDrop::new(Box::pin(conn.begin()));
    let savepoint = begin.as_mut().await;
    drop(ManuallyDrop::into_inner(begin));
    savepoint
}

/// Returns whether an error from a savepoint statement shows that the server has already ended the transaction.
fn has_ended(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::BeginFailed) || may_have_rolled_back(number(error))
}
