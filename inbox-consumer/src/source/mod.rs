//! The two sources of jobs: the broker and the store.

pub(crate) mod broker;
pub(crate) mod store;
