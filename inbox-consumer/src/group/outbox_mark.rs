//! Markers that stop a consumer from running on an outbox's group. The consumer would process the outgoing messages,
//! and they would never be published.
//!
//! Every outbox message carries a marker header. A relay also writes a marker record, which identifies the group while
//! the outbox is empty. Both are part of the stored format.

use async_trait::async_trait;
use inbox_core::for_consumers::{self};
use inbox_core::{
    Claim, ConsumerGroup, Error, ErrorKind, InboxStore, Message, MessageId, PendingMessage, Result, Transactions,
};

use crate::engine::extension::Extension;
use crate::engine::options::GroupKind;
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyInbox, begin_own, is_out_of_space, with_store_timeout};

/// The suffix of an outbox's group name.
pub(crate) const SUFFIX: &str = "-outbox";

/// The marker header. Older relays publish it instead of removing it, so its value is the outbox's group name, which
/// keeps it from matching in a receiver's group.
const HEADER: &str = "Inbox-Outbox";

/// How many of the oldest pending messages a consumer checks for the marker header at startup.
const SAMPLE_SIZE: u32 = 10;

/// At startup, marks a relay's group as an outbox, and rejects a consumer whose group is an outbox.
pub(crate) struct OutboxGuard;

#[async_trait]
impl Extension for OutboxGuard {
    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        let Shard { inbox, health, .. } = &parts.shards[shard_index];
        match parts.options.group {
            GroupKind::Outbox(_) => health.retry(|| mark_group_unless_full(inbox)).await,
            GroupKind::Handlers => health.retry(|| reject_outbox_group(inbox)).await,
        }
    }
}

fn marker_id() -> Result<MessageId> {
    MessageId::from_parts([HEADER, "relay"])
}

pub(crate) fn add(message: &mut Message, group: &ConsumerGroup) {
    remove(message);
    message.headers.push(HEADER, group.as_str());
}

pub(crate) fn remove(message: &mut Message) {
    message.headers.remove(HEADER);
}

/// Writes the marker record, but ignores a full store: the relay must still start, because publishing frees space. The
/// marker headers on the backlog keep consumers away in the meantime.
async fn mark_group_unless_full(inbox: &AnyInbox) -> Result<()> {
    match mark_group(inbox).await {
        Err(error) if is_out_of_space(inbox, &error) => Ok(()),
        marked => marked,
    }
}

/// Writes the marker record that identifies this group as an outbox.
async fn mark_group(inbox: &AnyInbox) -> Result<()> {
    let mut tx = begin_own(inbox).await?;
    // Claim directly on the store, because `Inbox` would count the marker as a message.
    match with_store_timeout(
        inbox,
        inbox.store().try_claim(&mut tx, inbox.group(), marker_id()?.into()),
    )
    .await?
    {
        Claim::New => for_consumers::commit(inbox, tx).await,
        Claim::Duplicate(_) | Claim::InFlight(_) => for_consumers::roll_back(inbox, tx).await,
    }
}

/// Fails if an outbox has used this group. Warns if the group is merely named like an outbox.
async fn reject_outbox_group(inbox: &AnyInbox) -> Result<()> {
    let group = inbox.group();
    let Some(store) = inbox.store().pending().filter(|_| group.as_str().ends_with(SUFFIX)) else {
        return Ok(());
    };
    if for_consumers::find_processed(inbox, marker_id()?.into())
        .await?
        .is_some()
    {
        return Err(outbox_group_error(group));
    }
    for listed in with_store_timeout(inbox, store.list_pending(group, None, None, SAMPLE_SIZE)).await? {
        with_store_timeout(inbox, store.find_pending(&listed.key()))
            .await?
            .iter()
            .try_for_each(reject_outbox_message)?;
    }
    tracing::warn!(%group, "this consumer's group has the name of an outbox, whose messages it would take; rename it");
    Ok(())
}

/// Fails if the pending message belongs to an outbox.
pub(crate) fn reject_outbox_message(pending: &PendingMessage) -> Result<()> {
    if pending.message.headers.get(HEADER) == Some(pending.group.as_str()) {
        return Err(outbox_group_error(&pending.group));
    }
    Ok(())
}

fn outbox_group_error(group: &ConsumerGroup) -> Error {
    let message = format!(
        "the group {group} belongs to an outbox, and a consumer would take the messages that its relay has to publish; \
         give the consumer another group, or run `Outbox::relay` instead"
    );
    Error::new(ErrorKind::InvalidInput, message)
}
