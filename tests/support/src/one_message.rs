//! [`OneMessage`]: short forms of the batch methods of [`Pending`].

#![allow(
    clippy::missing_errors_doc,
    reason = "each method returns the errors of the batch method"
)]

use std::time::Duration;

use inbox_core::store::internal::{lease_of, only};
use inbox_core::store::{AfterUpdate, Take, Update, change_one};
use inbox_core::{
    ConsumerGroup, Key, Lease, Pending, PendingChange, PendingMessage, PendingState, Result, async_trait,
};

/// Calls the batch methods of any store for one message, or with one update for all.
#[async_trait]
pub trait OneMessage: Pending {
    /// Calls [`Pending::park_batch`].
    async fn park(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<bool> {
        only(self.park_batch(tx, &[(message, delay)]).await?)
    }

    /// Calls [`Pending::take_batch`] on the default lane, for at most one message per ordering key. Counts no attempt.
    async fn take(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>> {
        Ok(self.take_batch(group, &Take::new(limit, lease)).await?.messages)
    }

    /// Calls [`Pending::settle_batch`].
    async fn settle(&self, tx: &mut Self::Tx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        only(self.settle_batch(tx, key.group(), &[lease_of(key, token)]).await?)
    }

    /// Calls [`Pending::renew_batch`].
    async fn renew(&self, key: &Key, token: i64, lease: Duration) -> Result<bool> {
        only(self.renew_batch(key.group(), &[lease_of(key, token)], lease).await?)
    }

    /// Calls [`Pending::update_batch`].
    async fn update_one(&self, group: &ConsumerGroup, update: Update) -> Result<bool> {
        only(self.update_batch(group, &[update]).await?)
    }

    /// Ends a lease and stores an error. The message is due after `retry_after`, or else becomes a dead letter. Counts no
    /// attempt.
    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let update = Update::new(
            lease_of(key, token),
            retry_after.map_or(AfterUpdate::Dead, AfterUpdate::Due),
        );
        self.update_one(key.group(), update.error(error)).await
    }

    /// Ends a lease and stores an error. The message becomes a dead letter that blocks its ordering key.
    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        let update = Update::new(lease_of(key, token), AfterUpdate::Block);
        self.update_one(key.group(), update.error(error)).await
    }

    /// Ends a lease. The message is due immediately.
    async fn release(&self, key: &Key, token: i64) -> Result<bool> {
        self.update_one(key.group(), Update::release(lease_of(key, token)))
            .await
    }

    /// Ends leases. The messages are due immediately.
    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        let updates: Vec<Update> = leases.iter().copied().map(Update::release).collect();
        self.update_batch(group, &updates).await
    }

    /// Ends leases, and stores `reason` as their error. The messages are due after `delay`.
    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let postpone = |lease: &Lease| Update::new(*lease, AfterUpdate::Due(delay)).error(reason);
        self.update_batch(group, &leases.iter().map(postpone).collect::<Vec<_>>())
            .await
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
