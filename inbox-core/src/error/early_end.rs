//! Transactions that end early, for example through a handler's own `COMMIT`. [`EarlyEnd`] describes what was stored
//! for the transaction as a whole, and [`Remains`] what was stored for one message.

use super::{Error, ErrorKind};
#[cfg(doc)]
use crate::Transactions;

/// What was stored by a transaction that ended before the store committed or rolled it back, for example because the
/// handler ran its own `COMMIT`. See [`ErrorKind::TransactionEnded`].
///
/// A store reports a commit only if it can prove that **this** transaction was committed. Finding the message's record
/// is not proof, because another consumer may have written that record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EarlyEnd {
    /// The transaction's deduplication records were rolled back, for example because a statement failed.
    RolledBack,
    /// The deduplication records were rolled back, but some effects may be stored. Either the handler kept writing
    /// after its own rollback, or one command of a Redis commit failed while the other commands ran. Redis keeps the
    /// records, but marks them as [unfinished](crate::Processed::is_unfinished).
    PartlyRolledBack,
    /// The handler ran `COMMIT` itself. The deduplication records are stored, and so is everything that the handler
    /// wrote.
    Committed,
    /// The handler ran `COMMIT` itself, so the deduplication records are stored. Anything that the handler wrote after
    /// its commit may have been rolled back.
    PartlyCommitted,
}

impl EarlyEnd {
    /// Returns whether the transaction's records were stored, in which case redeliveries of its messages are
    /// duplicates.
    pub const fn stores_claims(self) -> bool {
        matches!(self, Self::Committed | Self::PartlyCommitted)
    }
}

/// Returns whether an error from [`Transactions::commit`] or [`Transactions::rollback`] means that the transaction
/// ended early (see [`EarlyEnd`]).
pub fn is_early_end(error: &Error) -> bool {
    error.kind() == ErrorKind::TransactionEnded || error.early_end().is_some()
}

/// How far the handler of a claimed message got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandlerProgress {
    /// The handler was not called.
    NotStarted,
    /// The handler was called, but has not returned `Ok`.
    Started,
    /// The handler returned `Ok`.
    Succeeded,
}

/// What was stored for a single message when its transaction ended early, for example through a handler's own `COMMIT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remains {
    /// Nothing was stored, so the message can safely run again.
    Undone,
    /// The message's record and all of its effects were stored.
    Processed,
    /// The message's record was committed before its handler started, for example by another handler in the same batch.
    /// The handler still has to run, but a redelivery would be skipped as a duplicate.
    NotRun,
    /// Some of the message's effects may have been stored, so an operator has to decide whether to retry it.
    MayHaveEffects {
        /// Whether the message's record may also have been stored.
        has_record: bool,
    },
}

impl Remains {
    /// Works out what was stored for one message, given how the transaction ended and how far the message's handler
    /// got. `end` is `None` if the store cannot tell how the transaction ended.
    pub const fn of(end: Option<EarlyEnd>, progress: HandlerProgress) -> Self {
        use EarlyEnd::{Committed, PartlyCommitted, PartlyRolledBack, RolledBack};
        use HandlerProgress::{NotStarted, Succeeded};

        match (end, progress) {
            (Some(RolledBack), _) | (Some(PartlyRolledBack), NotStarted) => Self::Undone,
            (Some(PartlyRolledBack), _) => Self::MayHaveEffects { has_record: false },
            (Some(Committed | PartlyCommitted), NotStarted) => Self::NotRun,
            (Some(Committed), Succeeded) => Self::Processed,
            // With `None`, we do not know whether this transaction committed. If the message has a record, another
            // consumer may have written that record and processed the message. Running the handler is therefore unsafe,
            // even if we never started it.
            (Some(Committed | PartlyCommitted) | None, _) => Self::MayHaveEffects { has_record: true },
        }
    }
}
