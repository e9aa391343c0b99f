//! Keeps each delivery until its ack, and sends the acks.

pub(crate) mod convert;
pub(crate) mod receipt;
mod tags;
