//! The conformance tests that every store with pending messages must pass.

pub(super) mod backlogs;
pub(super) mod busy_keys;
pub(super) mod changes;
pub(super) mod dead_letters;
pub(super) mod durations;
pub(super) mod enqueue;
pub(super) mod enqueue_batch;
pub(super) mod leases;
pub(super) mod limits;
pub(super) mod long_purge;
pub(super) mod model;
pub(super) mod ordering_keys;
pub(super) mod park;
pub(super) mod pending_batches;
pub(super) mod races;
pub(super) mod random_takes;
pub(super) mod replace;
pub(super) mod retention;
pub(super) mod scan;
pub(super) mod settle;
pub(super) mod sizes;
pub(super) mod take;
pub(super) mod take_batch;
pub(super) mod timers;
pub(super) mod tokens;
