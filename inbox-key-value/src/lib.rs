//! **A complete store of the inbox pattern from five operations of your database.**
//!
//! Implement [`KeyValue`] for a database with transactions and ordered keys, and pass it to [`KeyValueInbox::new`]. The result
//! has claims, answers, retries, leases, ordering keys, the outbox, checkpoints, timers, purges and the methods for operators.
//! Handlers get your database's own transaction.
//!
//! The guide's page "Writing a store" has a whole example, and the crate `inbox-conformance` tests yours.

mod bring_forward;
mod checkpoints;
mod database;
mod format;
mod limit;
mod pages;
mod pending;
mod purge;
mod renew;
mod rows;
mod statistics;
mod store;
mod take;
mod tx;

pub use database::{Clock, Entry, KeyValue, Scan, Write};
/// Re-exported because implementations of [`KeyValue`] need them.
pub use inbox_core::{Error, ErrorKind, Result, async_trait, store::blocking};
pub use limit::TransactionLimit;
pub use store::KeyValueInbox;
pub use tx::KeyValueTx;
