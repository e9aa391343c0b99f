//! Helpers for calling the type-erased store with a timeout on each request.

use std::error::Error as _;
use std::iter::successors;

pub(crate) use inbox_core::for_consumers::answer as with_store_timeout;
pub(crate) use inbox_core::store::internal::AnyTx;
use inbox_core::store::internal::{self, AnyStore};
use inbox_core::{ConsumerGroup, Error, Inbox, InboxStore, MessageId, Result, Transactions};

/// The maximum number of ids per call to `Checkpoints::may_have_records`.
const MAX_IDS_PER_LOOKUP: usize = 500;

/// The maximum number of updates per call to `Pending::update_batch`.
pub(crate) const MAX_UPDATES: usize = 1_000;

pub(crate) type AnyInbox = Inbox<AnyStore>;

/// Begins a transaction that runs no handler. It gets a short idle timeout, so the server aborts it quickly if this
/// process hangs.
pub(crate) async fn begin_own(inbox: &AnyInbox) -> Result<AnyTx> {
    with_store_timeout(inbox, internal::begin_own(inbox.store())).await
}

/// Returns those of `ids` that the store may have recorded as already seen, querying in chunks. If the store does not
/// support this lookup, returns all of `ids`.
pub(crate) async fn may_have_records(
    inbox: &AnyInbox,
    group: &ConsumerGroup,
    ids: &[MessageId],
) -> Result<Vec<MessageId>> {
    let Some(store) = inbox.store().checkpoints() else {
        return Ok(ids.to_vec());
    };
    let mut found = Vec::new();
    for chunk in ids.chunks(MAX_IDS_PER_LOOKUP) {
        found.extend(with_store_timeout(inbox, store.may_have_records(group, chunk)).await?);
    }
    Ok(found)
}

pub(crate) fn is_out_of_space(inbox: &AnyInbox, error: &Error) -> bool {
    successors(error.source(), |&cause| cause.source()).any(|cause| inbox.store().is_out_of_space(cause))
}
