//! Counts, metrics and traces.

pub(crate) mod counts;
#[cfg(any(feature = "metrics", feature = "metrics-0_24"))]
mod instruments;
pub mod meter;
pub(crate) mod propagation;
pub(crate) mod trace;
mod uncounted;
