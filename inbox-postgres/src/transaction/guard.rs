//! Blocks a `COMMIT` that a handler sends itself. Such a commit would mark the message as processed before it is. After
//! a crash, the rest of the handler would never run.
//!
//! At commit, the server runs the query of every open `WITH HOLD` cursor. We declare such a cursor, the *guard*, with a
//! query that terminates the session. The store closes the guard before its own commit, so only a handler's commit
//! triggers it.
//!
//! Raising an ordinary error would not be enough. The handler could ignore the error, and its later writes would then
//! autocommit although the message is not marked as processed.
//!
//! Declaring a cursor takes a snapshot. Above READ COMMITTED, a handler's transaction therefore sees only what was
//! committed before it began.

/// Declares the guard, a cursor that terminates the session if a handler sends its own `COMMIT`.
///
/// The server runs the cursor's query at commit. The query turns on `exit_on_error` and then fails a cast. Unlike
/// `pg_terminate_backend`, this works for every role. A missing privilege for `set_config` already fails the
/// declaration, so it can't disable the guard unnoticed.
pub(crate) const DECLARE_GUARD: &str = "\
DECLARE inbox_guard NO SCROLL CURSOR WITH HOLD FOR \
SELECT ('handlers must not send COMMIT' || left(pg_catalog.set_config('exit_on_error', 'on', true), 0))::int";

/// Makes later transactions on this session read-only, so that a handler can't write after sending its own `ROLLBACK`.
///
/// That `ROLLBACK` would also revert an uncommitted `SET`, so we commit the setting at once. `AND CHAIN` then starts
/// the handler's transaction, which inherits the previous transaction's read-write mode.
const READ_ONLY_OUTSIDE: &str = "SET default_transaction_read_only = on; COMMIT AND CHAIN";

/// Whether a transaction has the *guard*, a cursor that makes a `COMMIT` sent by the handler fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    /// For the store's internal transactions, in which no handler runs.
    Absent,
    Declared,
    /// For `strict_transactions`. In addition to the cursor, the session [becomes read-only](READ_ONLY_OUTSIDE) if the
    /// handler sends `ROLLBACK`.
    Strict,
}

// Every transaction creates the `inbox` savepoint right after `BEGIN`. Our commit and rollback both start by using that
// savepoint, so they fail if the handler has already ended the transaction.
//
// If a commit or rollback fails, we close the connection. A session that `Strict` made read-only therefore never
// returns to the pool.
impl Guard {
    /// Returns the statements to run right after `BEGIN`, each ending in a semicolon. Put any `SET LOCAL` after them:
    /// for `Strict` they include `COMMIT AND CHAIN`, which would discard the setting.
    pub(crate) fn begin(self) -> String {
        match self {
            Self::Absent => String::new(),
            Self::Declared => format!("{DECLARE_GUARD}; "),
            Self::Strict => format!("{READ_ONLY_OUTSIDE}; {DECLARE_GUARD}; "),
        }
    }

    /// Returns the statements that commit, after closing the cursor that blocks a handler's own `COMMIT`.
    ///
    /// - `RELEASE` reports an error if an earlier statement has failed. A bare `COMMIT` would roll back silently.
    /// - We close the cursor by name. `CLOSE ALL` would also close the handler's cursors, including the one with which
    ///   a canceled enqueue makes the commit fail.
    pub(crate) const fn commit(self) -> &'static str {
        match self {
            Self::Absent => "RELEASE SAVEPOINT inbox; COMMIT",
            Self::Declared => "RELEASE SAVEPOINT inbox; CLOSE inbox_guard; COMMIT",
            Self::Strict => "RELEASE SAVEPOINT inbox; CLOSE inbox_guard; RESET default_transaction_read_only; COMMIT",
        }
    }

    /// Returns the statements that roll back and remove the guard.
    pub(crate) const fn rollback(self) -> &'static str {
        match self {
            Self::Absent | Self::Declared => "ROLLBACK TO SAVEPOINT inbox; ROLLBACK",
            // Roll back, then commit the `RESET` that makes the session writable again. The final `ROLLBACK` ends an
            // empty transaction. It is there because drivers tell a rollback from a commit by the last statement.
            Self::Strict => {
                "ROLLBACK TO SAVEPOINT inbox; ROLLBACK AND CHAIN; \
                 RESET default_transaction_read_only; COMMIT AND CHAIN; ROLLBACK"
            }
        }
    }
}
