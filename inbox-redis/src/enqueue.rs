//! Enqueues messages.

use std::time::Duration;

use inbox_core::{Claim, Enqueued, Error, ErrorKind, Pending, PendingMessage, Result};

use crate::store::RedisInbox;
use crate::tx::RedisTx;

impl RedisInbox {
    /// Returns whether a cluster would let `tx` write the keys of this store.
    pub(crate) fn shares_slot_with(&self, tx: &RedisTx) -> bool {
        self.shared.keys.tag() == tx.shared.keys.tag()
    }

    pub(crate) async fn claim_and_park(
        &self,
        tx: &mut RedisTx,
        pending: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        if !self.shares_slot_with(tx) {
            let message = format!(
                "a transaction of {} cannot enqueue a message in {}, which has another hash tag; with shards, enqueue \
                 through an inbox whose store is the `Shards`",
                tx.shared.keys.prefix, self.shared.keys.prefix
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        // The handlers of a full batch can enqueue too. Watching one more key at a time does not block the server.
        let claims = self
            .claim_without_limit(tx, &pending.group, &[pending.delivery()])
            .await?;
        if let Claim::Duplicate(record) = claims[0] {
            return Enqueued::duplicate_of(pending, record);
        }
        // Without its message, the record would turn the next attempt into a duplicate.
        let record = tx.records.pop();
        if !self.park(tx, pending, delay).await? {
            return Err(Error::not_enqueued(&pending.key()));
        }
        tx.records.extend(record);
        Ok(Enqueued::New)
    }
}
