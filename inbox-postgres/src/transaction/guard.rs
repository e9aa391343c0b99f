//! Keeps a handler's own `COMMIT` from storing the records of messages that are not complete.
//!
//! At a commit, the server runs the query of each open cursor `WITH HOLD`. The guard is such a cursor, which the store
//! closes before its own commit. Its query ends the session. A mere error would also undo the transaction, but if the
//! handler ignored it, each later statement would be committed by itself, without a record.

/// The query makes every error fatal, and then fails. Unlike a signal, this works for every role. The server checks the
/// privilege for `set_config` only when the cursor is declared, so a guard that exists also works.
///
/// The store does not close it by its name, because a rollback to a savepoint may have done that.
pub(crate) const DECLARE_GUARD: &str = "\
DECLARE inbox_guard NO SCROLL CURSOR WITH HOLD FOR \
SELECT ('handlers must not send COMMIT' || left(pg_catalog.set_config('exit_on_error', 'on', true), 0))::int";

/// Makes the session read-only outside this transaction, so that a handler cannot write after its own `ROLLBACK`. The
/// setting must be committed first, or that rollback would undo it. The chained transaction can still write.
const READ_ONLY_OUTSIDE: &str = "SET default_transaction_read_only = on; COMMIT AND CHAIN";

/// Whether a transaction has the guard. A single message has none by default, because its handler may commit as its last
/// step without harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guard {
    NoMessage,
    OneMessage,
    Declared,
    /// Declared from the beginning, and together with [`READ_ONLY_OUTSIDE`].
    Strict,
}

// The statements first use the savepoint that `begin` set. That fails if the handler ended the transaction, and `RELEASE`
// also fails after a failed statement. Without this check, `COMMIT` of a failed transaction would roll back without an
// error. After any error, the connection is closed, so a read-only session never returns to the pool.
impl Guard {
    pub(crate) const fn is_declared(self) -> bool {
        matches!(self, Self::Declared | Self::Strict)
    }

    /// Returns the statements that follow `BEGIN`, each with its semicolon. Local settings must come after them.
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
            // Drivers recognize a rollback by its last statement.
            Self::Strict => {
                "ROLLBACK TO SAVEPOINT inbox; ROLLBACK AND CHAIN; \
                 RESET default_transaction_read_only; COMMIT AND CHAIN; ROLLBACK"
            }
        }
    }
}
