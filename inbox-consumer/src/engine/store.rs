//! The store as the engine sees it: without its type, and with a time limit on each request.

pub(crate) use inbox_core::for_consumers::answer as with_store_timeout;
pub(crate) use inbox_core::store::internal::AnyTx;
use inbox_core::store::internal::{self, AnyStore};
use inbox_core::{Inbox, Result};

pub(crate) type AnyInbox = Inbox<AnyStore>;

/// Begins a transaction in which no handler runs, so that the server can end it soon if this process falls silent.
pub(crate) async fn begin_own(inbox: &AnyInbox) -> Result<AnyTx> {
    with_store_timeout(inbox, internal::begin_own(inbox.store())).await
}
