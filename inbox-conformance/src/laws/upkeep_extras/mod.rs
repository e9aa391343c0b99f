//! Tests of the optional capabilities that count records and report their ages. Each capability has one test.

pub(super) mod count_old;
pub(super) mod record_ages;
pub(super) mod statistics;
