//! Markers that stop a consumer from running on an outbox's group. The consumer would process the outgoing messages,
//! and they would never be published.
//!
//! There are two markers, and both are part of the stored format:
//!
//! - Every outbox message carries a marker header.
//! - The relay, which publishes the outbox, writes a deduplication record with a fixed id. This marker record
//!   identifies the group even while the outbox is empty.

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

/// The header that marks a stored message as belonging to an outbox. Its value is the outbox's group name.
///
/// A relay removes the header before publishing, but old messages in a broker or in a receiver's store can still have
/// it. The group name tells the receiver that the header is not about its own group.
const HEADER: &str = "Inbox-Outbox";

/// How many of the oldest pending messages a consumer inspects at startup, to detect that its group is an outbox.
const SAMPLE_SIZE: u32 = 10;

/// A startup check that keeps ordinary consumers off an outbox's group. In a relay, it marks the group. In a consumer,
/// it fails if the group is marked.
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

/// Marks the group as an outbox, unless the store is full. The relay must start even then, because publishing frees
/// space. Consumers can still recognize the outbox by a header on each unpublished message.
async fn mark_group_unless_full(inbox: &AnyInbox) -> Result<()> {
    match mark_group(inbox).await {
        Err(error) if is_out_of_space(inbox, &error) => Ok(()),
        marked => marked,
    }
}

/// Writes the marker record that identifies this group as an outbox.
async fn mark_group(inbox: &AnyInbox) -> Result<()> {
    let mut tx = begin_own(inbox).await?;
    // Call the store directly, because `Inbox::try_claim` would count the marker in its message statistics.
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
    tracing::warn!(
        code = "group_named_like_outbox",
        %group,
        help = "Rename the consumer's group so that it does not end in `-outbox`. A renamed group no longer sees its \
                deduplication records, so if this group has already run, follow \"Changing a running service\" \
                (docs/src/changing.md).",
        "this consumer's group is named like an outbox; it would consume that outbox's messages before they are \
         published"
    );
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
