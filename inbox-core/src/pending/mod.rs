//! Pending messages, as applications use them: enqueuing a message for later, and processing one under a lease.
//!
//! Both need a store with [`Pending`](crate::Pending). The methods that find and retry such messages are in
//! `operators`.

pub(crate) mod dropped_enqueue;
mod enqueue;
pub(crate) mod id_conflicts;
mod lease;
pub(crate) mod running_handler;

// Comes last, so that the page of `Inbox` shows the metrics after the methods that they measure.
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
pub(crate) mod gauges;
