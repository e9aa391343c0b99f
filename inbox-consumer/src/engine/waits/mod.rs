//! Reports waits that the consumer cannot resolve itself: another session holds a lock, the store's clock has jumped
//! backward, or an unfinished message blocks its ordering key.
//!
//! These waits affect only individual messages and their ordering keys, so they do not change the consumer's status.

pub(super) mod blocked_keys;
pub(super) mod clock_steps;
pub(super) mod expired_leases;
pub(super) mod own_transactions;
