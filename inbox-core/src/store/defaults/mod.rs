//! The default implementations that are too long to stand in their traits.

pub(super) mod enqueue;
pub(super) mod pending;
