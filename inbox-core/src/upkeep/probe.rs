//! Questions that are answered by a claim which is rolled back.

use crate::store::internal::begin_own;
use crate::{Claim, Delivery, Inbox, MessageId, Processed, Result, Transactions};

/// # For health checks: readiness
impl<S: Transactions> Inbox<S> {
    /// Checks that messages can be processed now: claims a message that does not exist, and rolls back. This fails, for
    /// example, if the database is unavailable or read-only. Unlike [`check`](Self::check), it ignores unsafe settings, and has
    /// no time limit. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Transactions`] and [`InboxStore`](crate::InboxStore).
    pub async fn probe(&self) -> Result<()> {
        let id = MessageId::random();
        let mut tx = begin_own(self.store()).await?;
        let _ = self.store.try_claim(&mut tx, self.group(), id.into()).await?;
        self.store.rollback(tx).await?;
        self.store.ready().await?;
        match self.store.pending() {
            Some(store) => store.find_pending(&self.key(id)).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the record of a message if the message needs no more work.
    #[doc(hidden)]
    pub async fn find_processed(&self, delivery: Delivery) -> Result<Option<Processed>> {
        let mut tx = begin_own(self.store()).await?;
        let claim = self.store.try_claim(&mut tx, self.group(), delivery).await;
        self.store.rollback(tx).await?;
        let claim = claim?;
        if matches!(claim, Claim::Duplicate(record) if record.is_unfinished) {
            return Ok(None);
        }
        let Claim::Duplicate(processed) = claim.verified(&delivery)? else {
            return Ok(None);
        };
        // A pending message has a record, too. It is created before or with its record, so look for it afterwards.
        let pending = self.pending()?.find_pending(&self.key(delivery.id())).await?;
        Ok(pending.is_none().then_some(processed))
    }
}
