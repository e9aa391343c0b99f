//! Names the waits that the consumer cannot end, because another session holds a lock, or the store's clock has gone back.
//!
//! They concern single messages and their ordering keys, so they leave the status as it is.

pub(super) mod clock_steps;
pub(super) mod expired_leases;
pub(super) mod own_transactions;
