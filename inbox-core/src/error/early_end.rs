//! [`EarlyEnd`], and [`Remains`]: what it means for one message.

use super::{Error, ErrorKind};
#[cfg(doc)]
use crate::Transactions;

/// What is stored of a transaction that ended before the store could end it. See [`ErrorKind::TransactionEnded`].
///
/// A store reports a commit only if it can prove that **this** transaction was committed. Finding the message's record
/// is no proof, because another consumer may have written it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EarlyEnd {
    /// The transaction's claims are undone, for example because a statement failed.
    RolledBack,
    /// The claims are undone, but effects may be stored: those that a handler wrote after its own rollback, or those
    /// beside a command that failed in a commit on Redis.
    PartlyRolledBack,
    /// The handler committed. The claims are stored, and so is everything that the handler wrote.
    Committed,
    /// The handler committed, so the claims are stored. What it wrote after that may be undone.
    PartlyCommitted,
}

impl EarlyEnd {
    /// Returns whether the records of the transaction are stored, so that redeliveries of its messages are duplicates.
    pub const fn stores_claims(self) -> bool {
        matches!(self, Self::Committed | Self::PartlyCommitted)
    }
}

/// Returns whether an error of [`Transactions::commit`] or [`Transactions::rollback`] reports an early end.
pub fn is_early_end(error: &Error) -> bool {
    error.kind() == ErrorKind::TransactionEnded || error.early_end().is_some()
}

/// How far the handler of a claimed message has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandlerProgress {
    /// It was not called.
    NotStarted,
    /// It was called, and has not succeeded.
    Started,
    /// It has returned `Ok`.
    Succeeded,
}

/// What is stored of one message whose transaction has ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remains {
    /// Nothing, so it can run again.
    Undone,
    /// Its record and all its effects.
    Processed,
    /// Only its record. It has to run, although a redelivery is a duplicate.
    NotRun,
    /// Perhaps some of its effects, so an operator has to decide.
    MayHaveEffects {
        /// Whether its record may be stored too.
        has_record: bool,
    },
}

impl Remains {
    /// Reads an early end for one message. `end` is `None` if the store cannot tell what it has stored.
    pub const fn of(end: Option<EarlyEnd>, progress: HandlerProgress) -> Self {
        use EarlyEnd::{Committed, PartlyCommitted, PartlyRolledBack, RolledBack};
        use HandlerProgress::{NotStarted, Succeeded};

        match (end, progress) {
            (Some(RolledBack), _) | (Some(PartlyRolledBack), NotStarted) => Self::Undone,
            (Some(PartlyRolledBack), _) => Self::MayHaveEffects { has_record: false },
            (Some(Committed | PartlyCommitted), NotStarted) => Self::NotRun,
            (Some(Committed), Succeeded) => Self::Processed,
            // Without proof, a record may be that of another consumer which has processed the message.
            (Some(Committed | PartlyCommitted) | None, _) => Self::MayHaveEffects { has_record: true },
        }
    }
}
