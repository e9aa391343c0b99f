//! [`UnfinishedEnqueues`], which stops a transaction from committing a record without its pending message.

use crate::error::{Error, ErrorKind, Result};

/// Counts a transaction's enqueues that were cancelled, or that failed after writing the record but before writing the
/// pending message.
///
/// Committing the transaction would lose such a message, and the leftover record could make every later enqueue of that
/// id a duplicate.
///
/// Keep this counter in your [`Tx`](crate::InboxStore::Tx), return it from
/// [`Transactions::unfinished_enqueues`](crate::Transactions::unfinished_enqueues), and call [`check`](Self::check) in
/// `commit`.
#[derive(Debug, Default)]
pub struct UnfinishedEnqueues(usize);

impl UnfinishedEnqueues {
    /// Marks an enqueue as started. Call this before the enqueue writes anything.
    pub const fn begin(&mut self) {
        self.0 += 1;
    }

    /// Marks an enqueue as finished, which means that it left no record without a pending message.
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
