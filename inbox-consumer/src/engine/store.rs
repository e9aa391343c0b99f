//! The store as the engine sees it: without its type, and with a time limit on each request.

use std::error::Error as _;
use std::iter::successors;

pub(crate) use inbox_core::for_consumers::answer as with_store_timeout;
pub(crate) use inbox_core::store::internal::AnyTx;
use inbox_core::store::internal::{self, AnyStore};
use inbox_core::{Error, Inbox, Result, Transactions};

pub(crate) type AnyInbox = Inbox<AnyStore>;

/// Begins a transaction in which no handler runs, so that the server can end it soon if this process falls silent.
pub(crate) async fn begin_own(inbox: &AnyInbox) -> Result<AnyTx> {
    with_store_timeout(inbox, internal::begin_own(inbox.store())).await
}

pub(crate) fn is_out_of_space(inbox: &AnyInbox, error: &Error) -> bool {
    successors(error.source(), |&cause| cause.source()).any(|cause| inbox.store().is_out_of_space(cause))
}
