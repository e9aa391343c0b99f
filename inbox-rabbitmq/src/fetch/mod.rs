//! Fetches messages from a queue. [`subscription`] receives them, and [`order`] allows only one active ordered
//! consumer.

pub(crate) mod order;
pub(crate) mod subscription;
