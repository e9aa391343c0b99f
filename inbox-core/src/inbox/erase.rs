//! Hides the type of an inbox's store, for code that is compiled only once.

use std::sync::Arc;

use super::Inbox;
use crate::store::internal::{AnyStore, AnyUpkeep, Erased};
use crate::store::{Transactions, Upkeep};

/// Returns the same inbox without the type of its store.
#[doc(hidden)]
pub fn erase<S: Transactions>(inbox: &Inbox<S>) -> Inbox<AnyStore> {
    let store = Box::new(Erased(Arc::clone(&inbox.store)));
    inbox.with_store(AnyStore(store))
}

/// Like [`erase`], for purges.
#[doc(hidden)]
pub fn erase_upkeep<S: Upkeep>(inbox: &Inbox<S>) -> Inbox<AnyUpkeep> {
    let store = Box::new(Erased(Arc::clone(&inbox.store)));
    inbox.with_store(AnyUpkeep(store))
}
