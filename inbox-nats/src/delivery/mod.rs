//! What the broker knows of a delivery, and how it acknowledges one.

pub(crate) mod convert;
pub(crate) mod numbers;
pub(crate) mod receipt;
