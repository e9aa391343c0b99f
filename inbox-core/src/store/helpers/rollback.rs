//! [`try_rollback`], which verifies that the database really rolls transactions back.

use crate::claim::Claim;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Key, MessageId};
use crate::store::Transactions;
use crate::store::internal::begin_own;

/// Maximum attempts for a test claim that fails with a conflict. A database cluster can abort a transaction even if it
/// shares no rows with other transactions.
const ATTEMPTS: u32 = 5;

/// Verifies that rollbacks work: claims a test message, rolls back, and repeats both to check that the message is still
/// new.
///
/// Some servers accept transaction commands but persist each write immediately. A failed message would then keep its
/// record and be skipped as a duplicate. Consumers call this function at startup. Also call it in
/// [`Upkeep::setup`](crate::Upkeep::setup) and [`Upkeep::check`](crate::Upkeep::check), at a point where they have no
/// open transaction.
///
/// The message id is random, so concurrent calls do not block each other. A record remains in `group` only if the
/// server fails the test. Cancel safe.
///
/// # Errors
///
/// Returns [`ErrorKind::Schema`] if the record survived the rollback, and the errors of [`Transactions`] and
/// [`InboxStore::try_claim`](crate::InboxStore::try_claim).
pub async fn try_rollback<S: Transactions>(store: &S, group: &ConsumerGroup) -> Result<()> {
    try_rollback_of(store, group, MessageId::random().into()).await
}

/// Like [`try_rollback`], but also verifies that the store accepts a record with a fingerprint (a hash of the payload).
///
/// # Errors
///
/// Returns the same errors as [`try_rollback`].
pub async fn try_rollback_with_fingerprint<S: Transactions>(store: &S, group: &ConsumerGroup) -> Result<()> {
    try_rollback_of(store, group, MessageId::random().with_payload([])).await
}

async fn try_rollback_of<S: Transactions>(store: &S, group: &ConsumerGroup, delivery: Delivery) -> Result<()> {
    if claim_with_retries(store, group, delivery).await?.is_new() {
        require_rolled_back(store, &Key::new(group.clone(), delivery.id())).await?;
    }
    Ok(())
}

/// Verifies that `key`, which the caller has claimed and rolled back, has no record. This is the second half of
/// [`try_rollback`].
///
/// # Errors
///
/// Returns the same errors as [`try_rollback`].
pub async fn require_rolled_back<S: Transactions>(store: &S, key: &Key) -> Result<()> {
    // Claim the id again. `Duplicate` means that the record survived the rollback. `InFlight` proves nothing, and we
    // accept it: a consumer does not acknowledge an in-flight message, so nothing would be lost.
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
