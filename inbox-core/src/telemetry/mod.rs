//! Counts, metrics and traces.

pub(crate) mod counts;
pub mod meter;
mod propagation;
pub(crate) mod trace;

pub use self::counts::Counts;
pub use self::propagation::propagate_traces;
