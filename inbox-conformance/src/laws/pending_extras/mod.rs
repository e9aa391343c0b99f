//! Tests of the optional capabilities that build on pending messages. Each capability has one test.

pub(super) mod enqueue_failed;
pub(super) mod enqueue_locks;
pub(super) mod enqueue_running;
pub(super) mod listen;
pub(super) mod repair;
pub(super) mod take_bytes;
