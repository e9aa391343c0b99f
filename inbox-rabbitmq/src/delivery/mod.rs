//! Tracks deliveries until they are acked, and sends the acks.

pub(crate) mod convert;
pub(crate) mod receipt;
mod tags;
