//! Processing in transactions that the inbox begins and commits. Begin with [`single`].

// Comes first, so that the documentation shows `process` before `process_batch`.
mod single;

mod attempts;
pub(crate) mod batch;
pub(crate) mod failure;
pub(crate) mod handler_error;
mod leased;
mod transaction;
