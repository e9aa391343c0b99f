//! Counts, metrics and traces.

pub(crate) mod counts;
pub mod meter;
pub(crate) mod trace;
mod uncounted;
