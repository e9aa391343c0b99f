//! Erases the type of an inbox's store, so that code using the inbox is compiled once instead of once per store type.

use std::sync::Arc;

use super::Inbox;
use crate::store::internal::{AnyStore, AnyUpkeep, Erased};
use crate::store::{Transactions, Upkeep};

/// Returns an equivalent inbox with a type-erased store.
#[doc(hidden)]
pub fn erase<S: Transactions>(inbox: &Inbox<S>) -> Inbox<AnyStore> {
    let store = Box::new(Erased(Arc::clone(&inbox.store)));
    inbox.with_store(AnyStore(store))
}

/// Returns an equivalent inbox with a type-erased store that implements [`Upkeep`], for running purges.
#[doc(hidden)]
pub fn erase_upkeep<S: Upkeep>(inbox: &Inbox<S>) -> Inbox<AnyUpkeep> {
    let store = Box::new(Erased(Arc::clone(&inbox.store)));
    inbox.with_store(AnyUpkeep(store))
}
