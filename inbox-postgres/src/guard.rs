//! Keeps a handler's own `COMMIT` from storing the records of a batch's messages that have not run yet.
//!
//! At a commit, the server runs the query of each open cursor `WITH HOLD`. The guard is such a cursor, which the store
//! closes before its own commit. Its query ends the session. A mere error would also undo the transaction, but if the
//! handler ignored it, each later statement would be committed by itself, without a record.

/// The store does not close it by its name, because a rollback to a savepoint may have done that.
///
/// The inner query is text, so that declaring the cursor needs no privilege to end sessions.
pub(crate) const DECLARE: &str = "\
DECLARE inbox_guard NO SCROLL CURSOR WITH HOLD FOR \
SELECT query_to_xml('SELECT pg_terminate_backend(pg_backend_pid()) AS handlers_must_not_commit', false, false, '')";

/// Whether a transaction has the guard. It costs a round trip, which a single message does not pay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    NoMessage,
    OneMessage,
    Declared,
}
