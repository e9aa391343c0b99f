//! Names the waits that the consumer cannot end, because another session holds a lock.
//!
//! They concern single messages and their ordering keys, so they leave the status as it is.

pub(super) mod expired_leases;
pub(super) mod own_transactions;
