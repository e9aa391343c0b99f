//! Counts, metrics and traces.

pub(crate) mod counts;
#[doc(hidden)]
pub mod meter;
mod trace;
