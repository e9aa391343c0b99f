//! The capabilities that build on pending messages. Each has one law, and a store may lack any of them.

pub(super) mod blocking;
pub(super) mod enqueue_failed;
pub(super) mod enqueue_locks;
pub(super) mod enqueue_running;
pub(super) mod listen;
pub(super) mod postpone;
pub(super) mod repair;
pub(super) mod restore;
pub(super) mod take_bytes;
pub(super) mod take_together;
