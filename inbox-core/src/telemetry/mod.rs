//! Counts, metrics and traces.

pub(crate) mod counts;
pub(crate) mod meter;
mod propagation;
mod trace;

pub use self::counts::Counts;
pub use self::propagation::propagate_traces;
