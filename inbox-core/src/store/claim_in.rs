//! [`ClaimIn`], the trait for claiming messages in a transaction that the application began through its own driver.

use async_trait::async_trait;

use super::InboxStore;
use crate::claim::Claim;
use crate::error::Result;
use crate::message::{ConsumerGroup, Delivery};

/// Claims a message inside a transaction of type `T` that the caller began directly through the database driver.
///
/// Implement this trait for the driver's transaction types, and **never for a connection or a pool**. A claim outside a
/// transaction would commit before the message is processed, so the message would be lost if processing then failed.
/// Leaving the trait unimplemented for those types turns that mistake into a compile error.
///
/// Every store can claim in its own [`InboxStore::Tx`] without implementing this trait.
#[diagnostic::on_unimplemented(
    message = "`{T}` is not a transaction in which `{Self}` can claim messages",
    label = "not a transaction that this store supports",
    note = "begin a transaction with the database driver, and pass it as `&mut tx`",
    note = "for sqlx 0.9, enable the `postgres`, `mysql` or `sqlite-sqlx` feature; sqlx 0.8 has only \
            `postgres-sqlx-0_8`",
    note = "for any other driver or version, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
#[async_trait]
pub trait ClaimIn<T: Send>: InboxStore {
    /// Like [`InboxStore::try_claim`], but in the caller's transaction.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn claim_in(&self, tx: &mut T, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim>;

    /// Like [`InboxStore::try_claim_batch`], but in the caller's transaction.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn claim_batch_in(&self, tx: &mut T, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        one_by_one(self, tx, group, deliveries).await
    }
}

/// Claims a batch with one call for each message.
pub(super) async fn one_by_one<S: ClaimIn<T> + ?Sized, T: Send>(
    store: &S,
    tx: &mut T,
    group: &ConsumerGroup,
    deliveries: &[Delivery],
) -> Result<Vec<Claim>> {
    let mut claims = Vec::with_capacity(deliveries.len());
    for &delivery in deliveries {
        claims.push(store.claim_in(tx, group, delivery).await?);
    }
    Ok(claims)
}

#[async_trait]
impl<S: InboxStore + ?Sized> ClaimIn<S::Tx> for S {
    async fn claim_in(&self, tx: &mut S::Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.try_claim(tx, group, delivery).await
    }

    async fn claim_batch_in(
        &self,
        tx: &mut S::Tx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        self.try_claim_batch(tx, group, deliveries).await
    }
}
