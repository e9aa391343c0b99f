//! [`try_tables`], which verifies that a store's tables are usable.

use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, Message, MessageId};
use crate::store::Pending;
use crate::store::internal::lease_of;
use crate::store::types::{PendingMessage, PendingState};

/// Checks that the store's tables are usable, by writing a test message in `tx`.
///
/// Claims the message twice, [inserts](Pending::park_batch) it as a pending message, and then tries to
/// [delete](Pending::settle_batch) that pending message.
///
/// This is a building block for [`Upkeep::setup`](crate::Upkeep::setup) and [`Upkeep::check`](crate::Upkeep::check).
/// Roll back `tx` afterwards.
///
/// # Errors
///
/// Returns the errors of [`InboxStore::try_claim`](crate::InboxStore::try_claim) and [`Pending::park_batch`]. Returns
/// [`ErrorKind::Schema`] if the first claim is not new, if the second claim is new, or if the pending message is not
/// stored.
pub async fn try_tables<S: Pending>(store: &S, tx: &mut S::Tx) -> Result<()> {
    write_test_message(store, tx).await.map(drop)
}

/// Like [`try_tables`], but returns the key of the test record.
///
/// # Errors
///
/// Returns the same errors as [`try_tables`].
pub async fn write_test_message<S: Pending>(store: &S, tx: &mut S::Tx) -> Result<Key> {
    let id = MessageId::random();
    let group = ConsumerGroup::new("inbox check")?;
    let first = store.try_claim(tx, &group, id.into()).await?;
    let second = store.try_claim(tx, &group, id.into()).await?;
    if !first.is_new() || second.is_new() {
        return Err(Error::new(
            ErrorKind::Schema,
            "the inbox's table does not distinguish new messages from duplicates; compare its primary key with \
             `setup_sql`, and remove its triggers",
        ));
    }
    let pending = PendingMessage::new(group, Message::new(id, ""), PendingState::Waiting);
    if store.park_batch(tx, &[(&pending, Duration::ZERO)]).await? != [true] {
        let problem = "the table of pending messages drops a new row; remove its triggers";
        return Err(Error::new(ErrorKind::Schema, problem));
    }
    let key = pending.key();
    store.settle_batch(tx, key.group(), &[lease_of(&key, 0)]).await?;
    Ok(key)
}
