//! The message processing engine. Store, broker and handler types are erased, so the engine is compiled only once. It
//! does not import any feature module.

// The pipeline, in the order in which a message passes through it.
pub(crate) mod planner;

pub(crate) mod source;

pub(crate) mod scheduler;

pub(crate) mod worker;

pub(crate) mod acks;

// Startup, the main loop and shutdown.
mod dispatch;
pub(crate) mod extension;
pub(crate) mod run;
mod start;

// Shared types and state.
pub(crate) mod counts;
pub(crate) mod job;
pub(crate) mod leader_lease;
pub(crate) mod options;
pub(crate) mod outage;
pub(crate) mod parts;
pub(crate) mod status;
pub(crate) mod store;
mod waits;
