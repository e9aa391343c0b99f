//! Processes messages in transactions that the inbox begins and commits. Start reading at [`single`].

// Declared first, so that rustdoc lists `process` before `process_batch`.
mod single;

mod attempts;
pub(crate) mod batch;
pub(crate) mod failure;
pub(crate) mod handler_error;
mod leased;
mod transaction;
