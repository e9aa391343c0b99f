//! The conformance tests that every store must pass.

pub(super) mod bad_input;
pub(super) mod batches;
pub(super) mod clock;
pub(super) mod early_end;
pub(super) mod failed_statement;
pub(super) mod fingerprint;
pub(super) mod first;
pub(super) mod groups;
pub(crate) mod handover;
pub(super) mod isolation;
pub(super) mod network;
pub(super) mod once;
pub(super) mod purge;
pub(super) mod rollback;
pub(super) mod same_transaction;
pub(super) mod setup;
pub(crate) mod time;
pub(super) mod together;
pub(super) mod upgrade;
pub(super) mod usable;
