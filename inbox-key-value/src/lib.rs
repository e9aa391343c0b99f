//! **Build a complete inbox store from five operations of your database.**
//!
//! Implement [`KeyValue`] for a database with transactions and ordered keys, and pass it to [`KeyValueInbox::new`]. The
//! resulting store supports claims, stored answers, retries, leases, ordering keys, the outbox, checkpoints, timers,
//! purges and the operator methods. Handlers receive your database's native transaction.
//!
//! The guide's "Writing a store" page has a complete example. Use the `inbox-conformance` crate to test your store.

mod checkpoints;
mod database;
mod format;
mod hints;
mod lanes;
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
