//! Converts, tracks and acknowledges JetStream deliveries.

pub(crate) mod convert;
pub(crate) mod numbers;
pub(crate) mod receipt;
