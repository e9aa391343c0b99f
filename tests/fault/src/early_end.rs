//! Handlers that end their transaction themselves. They do everything that the guide says a store withstands.

use fastrand::Rng;

use crate::workload::BATCHES;

/// What may follow after a handler has ended the transaction, as far as a store can keep the guarantee.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tolerance {
    Anything,
    /// The server would commit each later statement by itself.
    NoLaterWrites,
    /// That commit would store effects without their records.
    NoCommitAfterRollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Statement {
    Commit,
    Rollback,
}

impl Statement {
    pub(crate) const fn sql(self) -> &'static str {
        match self {
            Self::Commit => "COMMIT",
            Self::Rollback => "ROLLBACK",
        }
    }
}

/// What a handler does after the statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sequel {
    /// Continues if the statement has succeeded.
    Continues,
    IgnoresErrors,
    Fails,
    Crashes,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct EarlyEnd {
    pub(crate) statement: Statement,
    pub(crate) is_before_effect: bool,
    pub(crate) sequel: Sequel,
}

impl Tolerance {
    /// Returns whether the transactions of a process may continue after this statement. A deadlock also rolls back.
    pub(crate) fn allows(self, statement: Statement, process: usize) -> bool {
        // The handlers of a batch share a transaction, so a process with batches may have to keep to one statement.
        let only = match self {
            Self::Anything | Self::NoLaterWrites => return true,
            Self::NoCommitAfterRollback => [Statement::Rollback, Statement::Commit][process % 2],
        };
        BATCHES[process] == 1 || statement == only
    }

    pub(crate) fn choose(self, process: usize, crashes: bool, rng: &mut Rng) -> EarlyEnd {
        let statement = match [Statement::Commit, Statement::Rollback].map(|one| self.allows(one, process)) {
            [true, true] if rng.bool() => Statement::Commit,
            [_, true] => Statement::Rollback,
            [_, false] => Statement::Commit,
        };
        let sequel = match (self, statement) {
            _ if crashes => Sequel::Crashes,
            _ if rng.u8(..3) == 0 => Sequel::Fails,
            // The next handler of the batch would write.
            (Self::NoLaterWrites, Statement::Rollback) => Sequel::Fails,
            // A commit that fails has rolled back.
            (Self::NoCommitAfterRollback, _) => Sequel::Continues,
            _ => Sequel::IgnoresErrors,
        };
        EarlyEnd {
            statement,
            // A crash is worst if there is a record, but no effect yet.
            is_before_effect: self != Self::NoLaterWrites && (crashes || rng.bool()),
            sequel,
        }
    }
}
