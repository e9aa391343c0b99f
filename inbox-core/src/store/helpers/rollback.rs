//! [`try_rollback`], which proves that a database undoes a transaction.

use crate::claim::Claim;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Key, MessageId};
use crate::store::Transactions;
use crate::store::internal::begin_own;

/// How often a claim is tried. A cluster can abort even a transaction that shares no row with others.
const ATTEMPTS: u32 = 5;

/// Claims a message that does not exist and rolls back. Then does the same again, to see that the message is still new.
///
/// Some servers accept transactions but store each write at once, so that a failed message would become a duplicate.
/// Consumers call this function when they start. Call it in [`Upkeep::setup`](crate::Upkeep::setup) and
/// [`Upkeep::check`](crate::Upkeep::check) too, while these have no transaction open.
///
/// The id is random, so calls do not wait for each other. Only a server that fails the test keeps a record in `group`.
/// Cancel safe.
///
/// # Errors
///
/// Returns [`ErrorKind::Schema`] if the record has outlived its rollback, and the errors of [`Transactions`] and
/// [`InboxStore::try_claim`](crate::InboxStore::try_claim).
pub async fn try_rollback<S: Transactions>(store: &S, group: &ConsumerGroup) -> Result<()> {
    try_rollback_of(store, group, MessageId::random().into()).await
}

/// Like [`try_rollback`], but also shows that the store accepts a record with a fingerprint.
///
/// # Errors
///
/// Returns the same errors.
pub async fn try_rollback_with_fingerprint<S: Transactions>(store: &S, group: &ConsumerGroup) -> Result<()> {
    try_rollback_of(store, group, MessageId::random().with_payload([])).await
}

async fn try_rollback_of<S: Transactions>(store: &S, group: &ConsumerGroup, delivery: Delivery) -> Result<()> {
    if claim_with_retries(store, group, delivery).await?.is_new() {
        require_rolled_back(store, &Key::new(group.clone(), delivery.id())).await?;
    }
    Ok(())
}

/// The second half of [`try_rollback`], for a caller that has claimed `key` and rolled back.
///
/// # Errors
///
/// Returns the same errors.
pub async fn require_rolled_back<S: Transactions>(store: &S, key: &Key) -> Result<()> {
    // A claim that is still in flight is no evidence, because it loses no message.
    if claim_with_retries(store, key.group(), key.id().into())
        .await?
        .is_duplicate()
    {
        return Err(Error::new(
            ErrorKind::Schema,
            "the database does not roll back: it has kept the record of a transaction that was rolled back, so a \
             message whose handler fails would be lost; use a server and tables that support transactions, and no \
             proxy that ignores them",
        ));
    }
    Ok(())
}

async fn claim_with_retries<S: Transactions>(store: &S, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
    for _ in 1..ATTEMPTS {
        match claim_and_roll_back(store, group, delivery).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            claim => return claim,
        }
    }
    claim_and_roll_back(store, group, delivery).await
}

async fn claim_and_roll_back<S: Transactions>(store: &S, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
    let mut tx = begin_own(store).await?;
    let claim = store.try_claim(&mut tx, group, delivery).await;
    let rolled_back = store.rollback(tx).await;
    let claim = claim?;
    rolled_back.map(|()| claim)
}
