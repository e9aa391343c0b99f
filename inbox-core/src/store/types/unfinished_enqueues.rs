//! [`UnfinishedEnqueues`], which keeps a transaction from committing a record without its message.

use crate::error::{Error, ErrorKind, Result};

/// Counts the enqueues of a transaction that were cancelled, or that failed between the record and its message. A
/// commit would lose such a message, and could make it a duplicate forever.
///
/// Keep one in your [`Tx`](crate::InboxStore::Tx), return it from
/// [`Transactions::unfinished_enqueues`](crate::Transactions::unfinished_enqueues), and call [`check`](Self::check) in
/// `commit`.
#[derive(Debug, Default)]
pub struct UnfinishedEnqueues(usize);

impl UnfinishedEnqueues {
    /// Notes that an enqueue is about to write.
    pub const fn begin(&mut self) {
        self.0 += 1;
    }

    /// Notes that this enqueue has left no record without its message.
    pub const fn finish(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    /// Checks that the transaction may commit.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Handler`] if an enqueue has begun and not finished. Roll back, and return this error.
    pub fn check(&self) -> Result<()> {
        if self.0 == 0 {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Handler,
            "an enqueue has failed or was cancelled, so its transaction was rolled back; wait for each enqueue, and \
             return its error",
        ))
    }
}
