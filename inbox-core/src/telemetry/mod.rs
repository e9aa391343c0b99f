//! Counts, metrics and traces.

pub(crate) mod counts;
pub mod meter;
mod trace;
mod uncounted;
