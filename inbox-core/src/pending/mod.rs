//! The application-facing API for pending messages: enqueuing a message for later, and processing a message under a
//! lease.
//!
//! Both require a store that implements [`Pending`](crate::Pending). The methods that search and retry pending messages
//! are in the `operators` module.

pub(crate) mod canceled_ids;
pub(crate) mod dropped_enqueue;
mod enqueue;
pub(crate) mod id_conflicts;
mod lease;

// Declared last, so that rustdoc lists the metrics methods of `Inbox` after the methods that they measure.
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
pub(crate) mod gauges;
