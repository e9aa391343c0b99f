//! [`try_rollback`], which proves that a database undoes a transaction.

use crate::{Claim, ConsumerGroup, Error, ErrorKind, MessageId, Result, Transactions};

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
    for _ in 1..ATTEMPTS {
        match claim_twice(store, group).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            tried => return tried,
        }
    }
    claim_twice(store, group).await
}

async fn claim_twice<S: Transactions>(store: &S, group: &ConsumerGroup) -> Result<()> {
    let id = MessageId::random();
    // A claim that is still in flight is no evidence, because it loses no message.
    if claim_and_roll_back(store, group, id).await?.is_new()
        && claim_and_roll_back(store, group, id).await?.is_duplicate()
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

async fn claim_and_roll_back<S: Transactions>(store: &S, group: &ConsumerGroup, id: MessageId) -> Result<Claim> {
    let mut tx = store.begin().await?;
    let claim = store.try_claim(&mut tx, group, id.into()).await;
    let rolled_back = store.rollback(tx).await;
    let claim = claim?;
    rolled_back.map(|()| claim)
}
