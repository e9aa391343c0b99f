//! Gets messages from JetStream. [`pull`] sends the requests, and [`order`] restores the order after a lost delivery.

pub(crate) mod order;
pub(crate) mod pull;
mod replies;
mod stall;
mod stream_end;
