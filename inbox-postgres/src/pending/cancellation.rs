//! Makes the application's commit fail if an enqueue in its transaction was cancelled, because the messages may never
//! have reached the server.
//!
//! Running a failing statement isn't enough: the server would respond to `COMMIT` with a rollback, which drivers report
//! as success. Instead, we declare a `WITH HOLD` cursor with a failing query. The server runs that query at commit and
//! reports its error. A rollback, including one to a savepoint, closes the cursor.

use std::pin::pin;
use std::task::{Context, Waker};

use inbox_core::Result;
use inbox_core::uuid::Uuid;

use crate::connection::run_statements;
use crate::driver::Transaction;

/// A query that always fails. Reading an unknown setting is the best way to raise an error with custom text in plain
/// SQL.
const FAIL: &str = "SELECT current_setting('inbox: an enqueue was cancelled, so this transaction must not commit')";

/// The name of the cursor that makes the commit fail, if we declare it before an enqueue.
///
/// A cancelled enqueue leaves the cursor open. Declaring it for the next enqueue then fails with "cursor ... already
/// exists", and this name tells the user why.
const CURSOR: &str = "inbox_enqueue_was_cancelled";

/// When to declare the cursor that makes the commit fail if an enqueue is cancelled. The cursor's query always fails,
/// and the server runs it at commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// Declare the cursor when the enqueue's future is dropped. `Drop` can't await, so this requires a driver that
    /// sends a statement even if its future is only polled once.
    OnDrop,
    /// Declare the cursor before the enqueue, and close it once the enqueue has finished. A cancellation leaves the
    /// cursor open, so the commit fails. This costs two round trips.
    InAdvance,
    /// Don't declare a cursor. The enqueue sends all of its writes the first time that its future is polled, so
    /// dropping the future can't lose any of them.
    NotNeeded,
}

/// Prevents the transaction from committing if this guard is dropped before [`finish`](Self::finish) is called.
pub(crate) struct CancelGuard<'t, T: Transaction> {
    pub(crate) tx: &'t mut T,
    cursor: Cursor,
}

impl<'t, T: Transaction> CancelGuard<'t, T> {
    pub(crate) async fn begin(tx: &'t mut T, needed: Cursor) -> Result<Self> {
        let cursor = if T::QUEUES_STATEMENTS { Cursor::OnDrop } else { needed };
        if cursor == Cursor::InAdvance {
            run_statements(tx, &declare(CURSOR)).await?;
        }
        Ok(Self { tx, cursor })
    }

    /// Allows the transaction to commit again, and returns the enqueue's `result`. Fails if we can't close the cursor
    /// that blocks the commit.
    pub(crate) async fn finish<R>(mut self, result: Result<R>) -> Result<R> {
        if std::mem::replace(&mut self.cursor, Cursor::NotNeeded) != Cursor::InAdvance {
            return result;
        }
        let closed = run_statements(self.tx, &format!("CLOSE {CURSOR}")).await;
        let value = result?;
        closed.map(|()| value)
    }
}

impl<T: Transaction> Drop for CancelGuard<'_, T> {
    fn drop(&mut self) {
        if self.cursor == Cursor::OnDrop {
            // Use a unique cursor name, because a duplicate name would make `DECLARE` fail. We can't await the result
            // here, so the transaction would be aborted without anyone seeing an error.
            let declare = declare(&format!("inbox_{}", Uuid::new_v4().simple()));
            let _ = pin!(self.tx.run(&declare)).poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

fn declare(cursor: &str) -> String {
    format!("DECLARE {cursor} NO SCROLL CURSOR WITH HOLD FOR {FAIL}")
}
