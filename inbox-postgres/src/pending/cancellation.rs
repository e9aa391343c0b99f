//! Makes the commit of the caller's transaction fail after a cancelled call, which may not have sent its messages.
//!
//! A failed statement would not do: the server then answers `COMMIT` with a rollback, which drivers report as a success.
//! But at a commit, it runs the query of each open cursor `WITH HOLD`, and reports its error. A rollback closes the cursor,
//! also one to a savepoint.

use std::pin::pin;
use std::task::{Context, Waker};

use inbox_core::Result;
use inbox_core::uuid::Uuid;

use crate::connection::run_statements;
use crate::driver::Transaction;

/// Plain SQL has no better way to raise an error with a text.
const FAIL: &str = "SELECT current_setting('inbox: an enqueue was cancelled, so this transaction must not commit')";

/// The server names it in its error for the next call after a cancellation.
const CURSOR: &str = "inbox_enqueue_was_cancelled";

/// What makes the commit fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cursor {
    /// It is declared at the cancellation.
    OnDrop,
    /// It is declared before the call, and closed after it. That takes two round trips.
    InAdvance,
    /// The call's first poll sends all that it writes, so a cancellation comes too late to lose anything.
    NotNeeded,
}

/// Prevents the commit of a transaction if it is dropped before [`finish`](Self::finish).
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

    /// Returns the call's `result`, unless the transaction cannot commit.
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
            // A name that is taken would be a failed statement, which nobody sees.
            let declare = declare(&format!("inbox_{}", Uuid::new_v4().simple()));
            let _ = pin!(self.tx.run(&declare)).poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}

fn declare(cursor: &str) -> String {
    format!("DECLARE {cursor} NO SCROLL CURSOR WITH HOLD FOR {FAIL}")
}
