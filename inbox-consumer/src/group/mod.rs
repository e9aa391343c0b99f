//! State that all processes of a consumer group must agree on. `GroupState` in `inbox-core` owns the stored rows.

mod history;
pub(crate) mod home;
pub(crate) mod id_guard;
mod id_source;
pub(crate) mod keep_records;
pub(crate) mod old_collisions;
pub(crate) mod outbox_mark;
pub(crate) mod pause;
pub(crate) mod retention;
