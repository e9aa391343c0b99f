//! Default method implementations that are too long to keep in the trait definitions.

pub(super) mod enqueue;
pub(super) mod pending;
