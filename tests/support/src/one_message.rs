//! [`OneMessage`]: short forms of the batch methods of [`Pending`].

#![allow(
    clippy::missing_errors_doc,
    reason = "each method returns the errors of the batch method"
)]

use std::time::Duration;

use inbox_core::store::change_one;
use inbox_core::store::internal::{lease_of, only};
use inbox_core::{ConsumerGroup, Key, Pending, PendingChange, PendingMessage, PendingState, Result, Take, async_trait};

/// Calls the batch methods of any store for one message.
#[async_trait]
pub trait OneMessage: Pending {
    /// Calls [`Pending::park_batch`].
    async fn park(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<bool> {
        only(self.park_batch(tx, &[(message, delay)]).await?)
    }

    /// Calls [`Pending::take_batch`] for at most one message per ordering key.
    async fn take(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>> {
        self.take_batch(group, Take::new(limit, lease)).await
    }

    /// Calls [`Pending::settle_batch`].
    async fn settle(&self, tx: &mut Self::Tx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        only(self.settle_batch(tx, key.group(), &[lease_of(key, token)]).await?)
    }

    /// Calls [`Pending::renew_batch`].
    async fn renew(&self, key: &Key, token: i64, lease: Duration) -> Result<bool> {
        only(self.renew_batch(key.group(), &[lease_of(key, token)], lease).await?)
    }

    /// Calls [`Pending::release_batch`].
    async fn release(&self, key: &Key, token: i64) -> Result<bool> {
        only(self.release_batch(key.group(), &[lease_of(key, token)]).await?)
    }

    /// Retries a message with [`Pending::change_batch`], whatever its fencing token.
    async fn retry(&self, key: &Key) -> Result<bool> {
        change_one(self, key, PendingChange::Retry).await
    }

    /// Discards a message with [`Pending::change_batch`], whatever its fencing token.
    async fn discard(&self, key: &Key) -> Result<bool> {
        change_one(self, key, PendingChange::Discard).await
    }
}

impl<S: Pending + ?Sized> OneMessage for S {}
