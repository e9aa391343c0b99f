//! What the broker knows of a delivery, and how it keeps its message hidden until the ack.

pub(crate) mod convert;
pub(crate) mod receipt;
pub(crate) mod visibility;
