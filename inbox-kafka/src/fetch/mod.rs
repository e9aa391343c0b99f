//! Gets messages from Kafka, and keeps the consumer in its group.
//!
//! The thread of [`poller`] owns the client, and that of [`fault_monitor`] looks for faults which the client does not
//! report. Both share their [`state`] with the broker.

pub(crate) mod client_stalls;
pub(crate) mod fault_monitor;
mod group_stalls;
mod health;
pub(crate) mod member;
mod offsets;
pub(crate) mod poller;
mod prefetcher;
pub(crate) mod state;
