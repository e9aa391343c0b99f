//! Fetches messages from a queue. [`subscription`] receives them. If the messages must be processed in order, [`order`]
//! ensures that only one consumer subscribes at a time.

pub(crate) mod order;
pub(crate) mod subscription;
