//! Code shared by this project's stores and tools. Not part of the stable API: any release may change it.

mod any_tx;
mod check_failure;
mod erased;
mod hooked;
mod idle;
mod offer;
mod purge;
mod risks;
mod single_forms;
pub mod url;

pub use self::any_tx::AnyTx;
pub use self::check_failure::{Consequence, answered};
pub use self::erased::{AnyStore, AnyUpkeep, Erased};
pub use self::hooked::{Call, CallKind, Hook, Hooked};
pub use self::idle::{IDLE_MARGIN, begin_own, idle_limit};
pub use self::offer::{NotifyAll, Offer, OfferSlot};
pub use self::purge::purge_in_steps;
pub use self::risks::{AcceptedRisks, reject_faults, require_durability};
pub use self::single_forms::{lease_of, only};
pub use super::helpers::rollback::{require_rolled_back, try_rollback_with_fingerprint};
pub use super::helpers::tables::write_test_message;
pub use crate::error::truncate::{cut_error, cut_text};
pub use crate::with_single_forms;

/// Returns how many of the `wanted` messages [fit](crate::Transactions::largest_batch) into one transaction.
pub fn fitting(store: &(impl super::Transactions + ?Sized), wanted: usize) -> usize {
    store.largest_batch().map_or(wanted, |max| wanted.min(max.get()))
}
