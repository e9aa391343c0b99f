//! [`UnfinishedEnqueues`], which stops a transaction from committing a half-written enqueue.

use crate::error::{Error, ErrorKind, Result};

/// Counts the enqueues in a transaction that were cancelled or failed partway.
///
/// An enqueue makes two writes: first the deduplication record for the id, and then the message itself. If the
/// transaction committed only the record, the message would be lost. Every later enqueue of that id could then be
/// dropped as a duplicate.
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

    /// Marks an enqueue as finished. Call this once the enqueue has written both the deduplication record and the
    /// message, or has ended without writing either.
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
