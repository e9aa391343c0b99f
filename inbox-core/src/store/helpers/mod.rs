//! Public helpers for store authors. Unlike the `internal` module, they are part of the stable API.

pub(super) mod blocker;
pub(super) mod change_one;
pub(super) mod ordering_key;
pub(super) mod rollback;
pub(super) mod tables;
pub(super) mod ticks;
