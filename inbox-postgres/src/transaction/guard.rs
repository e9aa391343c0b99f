//! Prevents a handler's own `COMMIT` from storing the records of messages that aren't fully processed yet.
//!
//! At commit, the server runs the query of every open `WITH HOLD` cursor. The *guard* is such a cursor, whose query
//! terminates the session. The store closes it before its own commit. An ordinary error would also abort the
//! transaction, but if the handler ignored the error, its later statements would autocommit without a record.

/// Declares the guard cursor. Its query turns on `exit_on_error` and then fails a cast, which terminates the session.
/// Unlike signaling the backend, this works for every role. The server checks the privilege for `set_config` at
/// declaration, so a guard that was declared successfully also works.
///
/// We close the cursor with `CLOSE ALL` instead of by name, because a rollback to a savepoint may have closed it
/// already.
pub(crate) const DECLARE_GUARD: &str = "\
DECLARE inbox_guard NO SCROLL CURSOR WITH HOLD FOR \
SELECT ('handlers must not send COMMIT' || left(pg_catalog.set_config('exit_on_error', 'on', true), 0))::int";

/// Makes the session read-only by default, so that a handler can't write after its own `ROLLBACK`. We commit the
/// setting first, because that rollback would otherwise revert it. The transaction started by `AND CHAIN` is still
/// writable.
const READ_ONLY_OUTSIDE: &str = "SET default_transaction_read_only = on; COMMIT AND CHAIN";

/// Whether a transaction has the guard cursor, which blocks a handler's own `COMMIT`. By default, it is only declared
/// once there are two messages, because the handler of a single message can harmlessly commit as its last step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    NoMessage,
    OneMessage,
    Declared,
    /// The cursor is declared when the transaction begins, and the session is [read-only outside
    /// it](READ_ONLY_OUTSIDE).
    Strict,
}

// Commit and rollback both start by using the `inbox` savepoint, which was created after `BEGIN`. That fails if the
// handler has ended the transaction. `RELEASE` also fails after a failed statement, where a bare `COMMIT` would roll
// back without reporting an error. Any error closes the connection, so a read-only session never returns to the pool.
impl Guard {
    pub(crate) const fn is_declared(self) -> bool {
        matches!(self, Self::Declared | Self::Strict)
    }

    /// Returns the statements to run right after `BEGIN`, each ending in a semicolon. They can include a commit, so any
    /// `SET LOCAL` must come after them.
    pub(crate) fn begin(self) -> String {
        match self {
            Self::NoMessage | Self::OneMessage => String::new(),
            Self::Declared => format!("{DECLARE_GUARD}; "),
            Self::Strict => format!("{READ_ONLY_OUTSIDE}; {DECLARE_GUARD}; "),
        }
    }

    /// Returns the statements that remove the guard and commit.
    pub(crate) const fn commit(self) -> &'static str {
        match self {
            Self::NoMessage | Self::OneMessage => "RELEASE SAVEPOINT inbox; COMMIT",
            Self::Declared => "RELEASE SAVEPOINT inbox; CLOSE ALL; COMMIT",
            Self::Strict => "RELEASE SAVEPOINT inbox; CLOSE ALL; RESET default_transaction_read_only; COMMIT",
        }
    }

    /// Returns the statements that roll back and remove the guard.
    pub(crate) const fn rollback(self) -> &'static str {
        match self {
            Self::NoMessage | Self::OneMessage | Self::Declared => "ROLLBACK TO SAVEPOINT inbox; ROLLBACK",
            // The final `ROLLBACK` is there because drivers tell a rollback from a commit by the last statement.
            Self::Strict => {
                "ROLLBACK TO SAVEPOINT inbox; ROLLBACK AND CHAIN; \
                 RESET default_transaction_read_only; COMMIT AND CHAIN; ROLLBACK"
            }
        }
    }
}
