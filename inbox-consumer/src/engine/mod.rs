//! The engine. It knows no type of store, broker or handler, so it is compiled once, and it imports no feature.

// A message's way.
pub(crate) mod source;

pub(crate) mod scheduler;

pub(crate) mod worker;

pub(crate) mod acks;

// What starts, connects and stops these.
mod dispatch;
pub(crate) mod extension;
pub(crate) mod run;
mod start;

// What they have in common.
pub(crate) mod backlog;
pub(crate) mod candidate;
pub(crate) mod counts;
pub(crate) mod job;
pub(crate) mod options;
pub(crate) mod outage;
pub(crate) mod parts;
pub(crate) mod status;
pub(crate) mod store;
mod waits;
