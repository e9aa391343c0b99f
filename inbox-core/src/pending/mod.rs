//! Pending messages, as applications use them: enqueuing a message for later, and processing one under a lease.
//!
//! Both need a store with [`Pending`](crate::Pending). The methods that find and retry such messages are in `operators`.

pub(crate) mod dropped_enqueue;
mod enqueue;
pub(crate) mod id_conflicts;
mod lease;
