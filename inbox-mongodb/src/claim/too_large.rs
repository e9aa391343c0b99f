//! Distinguishes a batch that is too large for the server's cache from a batch that conflicts with another transaction.
//!
//! The server reports both cases as a write conflict, with the same error code.

use inbox_core::{ConsumerGroup, Delivery, Error, ErrorKind, Result};

use crate::connection::Connection;
use crate::schema::record::IDS_PER_COMMAND;
use crate::transaction::MongoTx;

/// The total payload size from which we suspect that a batch does not fit into the server's cache. A smaller batch fits
/// even the smallest cache, as long as it has at most `IDS_PER_COMMAND` messages.
const LARGE_BATCH_BYTES: usize = 1 << 20;

impl MongoTx {
    /// Improves the `Busy` error of a large batch that kept getting write conflicts until it timed out.
    ///
    /// The server also reports a write conflict when a transaction does not fit into its cache. To check for that, we
    /// claim the same messages in small transactions. If that works, no other transaction is in the way, and we return
    /// an error that blames the cache size.
    pub(crate) async fn explain_large_batch(
        &mut self,
        error: Error,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
        bytes: usize,
    ) -> Error {
        let is_large = deliveries.len() > IDS_PER_COMMAND || bytes >= LARGE_BATCH_BYTES;
        if error.kind() != ErrorKind::Busy || !is_large {
            return error;
        }
        if self.session.abort().await.is_err() || self.conn.try_claims(group, deliveries).await.is_err() {
            return error;
        }
        let message = format!(
            "cannot write {} messages with {bytes} bytes of payload in one transaction: the server keeps aborting it, \
             although no other transaction has these messages, so it does not fit into the server's cache; use \
             smaller batches, or give the server a larger cache",
            deliveries.len()
        );
        let mut corrected = Error::new(ErrorKind::Busy, message);
        if let Some(conflict) = error.downcast_ref::<Error>() {
            corrected = corrected.with_source(conflict.clone());
        }
        self.failure.insert(corrected).clone()
    }
}

impl Connection {
    /// Checks that no other transaction holds these messages, by claiming them in small transactions and rolling back.
    async fn try_claims(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        for chunk in deliveries.chunks(IDS_PER_COMMAND) {
            let mut tx = self.begin_internal().await?;
            let claims = tx.ops(self).await?.claim(group, chunk).await;
            tx.leave(claims.as_ref().err().cloned());
            claims.and(tx.roll_back().await)?;
        }
        Ok(())
    }
}
