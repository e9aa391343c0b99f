//! Runs plain reads on a second connection, on behalf of an application's transaction.
//!
//! At REPEATABLE READ, the server's default, a transaction's first plain read fixes its snapshot. If that read were
//! ours, an application that then locks an account and sums its ledger would miss what was committed while it waited
//! for the lock. The server does not reveal a transaction's isolation level, so we never read a table without a lock in
//! an application's transaction. That includes subqueries of locking reads, and MySQL's `information_schema`.
//!
//! Locking reads are safe only for rows that exist. For a missing row they take a gap lock, and transactions with
//! different messages then deadlock.
//!
//! The store's own transactions run at READ COMMITTED, where each statement has its own snapshot.

use std::sync::Arc;

use inbox_core::{Error, ErrorKind, Result};
use sqlx::MySqlConnection;

use super::Sessions;
use crate::connection::AtLimit;

/// Who began a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Store,
    Application,
}

impl Sessions {
    /// Runs `read` in a separate transaction, which sees the latest commits. Uses a spare connection if the pool is
    /// exhausted, and fails if the server is at its connection limit.
    pub(crate) async fn look_up<T>(
        self: &Arc<Self>,
        read: impl AsyncFnOnce(&mut MySqlConnection) -> Result<T>,
    ) -> Result<T> {
        let lookup = Box::pin(async {
            let mut tx = self.begin_urgently_or(AtLimit::Fail).await?;
            let found = read(&mut tx.conn).await?;
            tx.roll_back().await.map(|()| found)
        });
        let found = tokio::time::timeout(self.longest_wait, lookup).await;
        found.unwrap_or_else(|_| {
            let message = "a lookup on a second connection timed out; check the server's load, and try again";
            Err(Error::new(ErrorKind::Unavailable, message))
        })
    }
}
