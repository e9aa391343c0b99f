//! Sets up the store, and deletes single records.

use std::time::Duration;

use crate::checkpoints::operators::warn_if_denied;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::message::{Key, MessageId};
use crate::store::internal::require_durability;
use crate::store::types::{PendingState, SchemaVersion};
use crate::store::{Acquired, Transactions, Upkeep};

/// # For applications: tables and records
impl<S: Upkeep> Inbox<S> {
    /// Creates the inbox's table if it does not exist, and migrates older data. You can call this at every start, even
    /// from several processes at once. See [`Upkeep::setup`].
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::UnsafeServer`](crate::ErrorKind::UnsafeServer) if the server's settings can lose or repeat
    /// effects. Older data is then not migrated. Also returns the errors of [`Upkeep::setup`].
    pub async fn setup(&self) -> Result<()> {
        self.set_up_on_safe_server(self.store.setup()).await
    }

    /// Like [`setup`](Self::setup), but reports a migration's progress. See [`Upkeep::setup_with_progress`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`setup`](Self::setup).
    pub async fn setup_with_progress(&self, progress: &(dyn Fn(crate::SetupProgress) + Send + Sync)) -> Result<()> {
        self.set_up_on_safe_server(self.store.setup_with_progress(progress))
            .await
    }

    async fn set_up_on_safe_server(&self, setup: impl Future<Output = Result<()>>) -> Result<()> {
        match self.store.schema_version().await {
            // The older version cannot start after the migration, so first make sure that this version can.
            Ok(Some(version)) if version < SchemaVersion::CURRENT => require_durability(self.store()).await?,
            Err(error) if error.is_retryable() => return Err(error),
            _ => {}
        }
        setup.await?;
        // Some risks are properties of the tables, so the tables must exist first.
        require_durability(self.store()).await
    }
}

/// # For applications: forgetting a message
impl<S: Upkeep + Transactions> Inbox<S> {
    /// Deletes this group's record of a message, so that the next delivery is processed again. Also deletes a
    /// [lease](PendingState::Leased) that has expired, with its error text. Returns `false` if there was neither.
    ///
    /// Consumers also skip messages whose offsets a [checkpoint](crate::Checkpoint) lists as finished. This method
    /// exempts the message's next delivery from that check, even if there was no record.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::forget`] and [`Checkpoints`](crate::Checkpoints). Repeat the call after an
    /// error, or if you have dropped its future.
    pub async fn forget(&self, id: MessageId) -> Result<bool> {
        // `mark_forgotten` tells consumers not to skip the message, even if a checkpoint lists its offset as finished.
        // A consumer clears that mark when it sees a record for the message, assuming that the message has been
        // processed again. We must therefore delete the old record first.
        let key = self.key(id);
        let is_deleted = self.store.forget(&key).await? || self.forget_expired_lease(&key).await?;
        warn_if_denied(self.mark_forgotten(id).await)?;
        Ok(is_deleted)
    }

    async fn forget_expired_lease(&self, key: &Key) -> Result<bool> {
        let Some(store) = self.store.pending() else {
            return Ok(false);
        };
        let pending = store.find_pending(key).await?;
        if pending.is_none_or(|pending| pending.state != PendingState::Leased) {
            return Ok(false);
        }
        // Only a lease's holder can delete it, and only an expired lease can be taken over.
        let Acquired::Leased(lease) = store.acquire(key, Duration::ZERO).await? else {
            return Ok(false);
        };
        let mut tx = self.store.begin().await?;
        let deleted = store.settle_batch(&mut tx, key.group(), &[lease]).await?;
        self.store.commit(tx).await?;
        Ok(deleted == [Some(PendingState::Leased)])
    }
}
