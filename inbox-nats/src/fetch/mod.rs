//! Fetches messages from JetStream. [`pull`] sends the pull requests, and [`order`] restores stream order after a lost
//! delivery.

pub(crate) mod order;
pub(crate) mod pull;
mod replies;
mod stall;
mod stream_end;
