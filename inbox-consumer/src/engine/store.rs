//! The store as the engine sees it: without its type, and with a time limit on each request.

use inbox_core::Inbox;
pub(crate) use inbox_core::for_consumers::answer as with_store_timeout;
use inbox_core::store::internal::AnyStore;
pub(crate) use inbox_core::store::internal::AnyTx;

pub(crate) type AnyInbox = Inbox<AnyStore>;
