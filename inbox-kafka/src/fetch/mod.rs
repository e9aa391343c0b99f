//! Fetches messages from Kafka and maintains the consumer's group membership.
//!
//! The [`poller`] thread owns the consuming client. The [`fault_monitor`] thread checks for problems that the client
//! does not report. Both threads share [`state`] with the broker.

pub(crate) mod client_stalls;
pub(crate) mod fault_monitor;
mod group_stalls;
mod health;
pub(crate) mod member;
mod offsets;
pub(crate) mod poller;
mod prefetcher;
pub(crate) mod protocol_check;
pub(crate) mod state;
