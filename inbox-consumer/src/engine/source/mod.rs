//! The two sources of jobs: the broker and the store.

mod age_check;
pub(crate) mod broker;
pub(crate) mod gate;
pub(crate) mod sharding;
pub(crate) mod standby;
pub(crate) mod store;
