//! Code shared by this project's stores and tools. Not part of the stable API: any release may change it.

mod any_tx;
mod batch_of_one;
mod check_failure;
mod erased;
mod hooked;
mod idle;
mod log_throttle;
mod offer;
mod purge;
pub(crate) mod risk_variable;
mod risks;
mod server_check;
pub mod url;

pub use self::any_tx::AnyTx;
pub use self::batch_of_one::{lease_of, only};
pub use self::check_failure::{Consequence, answered};
pub use self::erased::{AnyStore, AnyUpkeep, Erased};
pub use self::hooked::{Call, CallKind, Hook, Hooked};
pub use self::idle::{IDLE_MARGIN, begin_own, idle_limit};
pub use self::log_throttle::LogThrottle;
pub use self::offer::{NotifyAll, Offer, OfferSlot};
pub use self::purge::purge_in_steps;
pub use self::risks::{AcceptedRisks, reject_faults, require_durability};
pub use self::server_check::{ServerCheck, reject_claim};
pub use super::helpers::rollback::{require_rolled_back, try_rollback_with_fingerprint};
pub use super::helpers::tables::write_test_message;
pub use crate::error::truncate::{cut_error, cut_text};
pub use crate::message::key_text;

/// Returns how many of the `wanted` messages [fit](crate::Transactions::largest_batch) into one transaction.
pub fn fitting(store: &(impl super::Transactions + ?Sized), wanted: usize) -> usize {
    store.largest_batch().map_or(wanted, |max| wanted.min(max.get()))
}
