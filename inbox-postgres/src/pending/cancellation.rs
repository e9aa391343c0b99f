//! Makes the commit of the caller's transaction fail after a cancelled enqueue, which may not have sent its messages.
//!
//! A failed statement would not do: the server then answers `COMMIT` with a rollback, which drivers report as a success.
//! But at a commit, it runs the query of each open cursor `WITH HOLD`, and reports its error. A rollback closes the cursor,
//! also one to a savepoint.

use std::pin::pin;
use std::task::{Context, Waker};

use inbox_core::uuid::Uuid;

use crate::driver::Transaction;

/// Plain SQL has no better way to raise an error with a text.
const FAIL: &str = "SELECT current_setting('inbox: an enqueue was cancelled, so this transaction must not commit')";

/// Prevents the commit of a transaction if it is dropped before [`finish`](Self::finish).
pub(super) struct Unfinished<'t, T: Transaction> {
    pub(super) tx: &'t mut T,
    has_finished: bool,
}

impl<'t, T: Transaction> Unfinished<'t, T> {
    pub(super) const fn new(tx: &'t mut T) -> Self {
        Self {
            tx,
            has_finished: false,
        }
    }

    pub(super) fn finish(mut self) {
        self.has_finished = true;
    }
}

impl<T: Transaction> Drop for Unfinished<'_, T> {
    fn drop(&mut self) {
        if T::QUEUES_STATEMENTS && !self.has_finished {
            // A name that is taken would be a failed statement.
            let name = Uuid::new_v4().simple();
            let declare = format!("DECLARE inbox_{name} NO SCROLL CURSOR WITH HOLD FOR {FAIL}");
            let _ = pin!(self.tx.run(&declare)).poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}
