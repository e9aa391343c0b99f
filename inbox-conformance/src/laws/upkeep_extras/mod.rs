//! The capabilities that count records and tell their ages. Each has one law, and a store may lack any of them.

pub(super) mod count_old;
pub(super) mod record_ages;
pub(super) mod statistics;
