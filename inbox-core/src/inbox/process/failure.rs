//! [`Failure`]: what is known about a failed attempt.

use crate::{Error, ErrorKind};

/// A failed attempt to process one or more messages.
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the next message would fail for the same reason, so that trying it is pointless.
    pub(crate) of_the_store: bool,
    /// Whether the message was claimed as new. That proves that no earlier attempt was committed.
    pub(crate) claimed: bool,
    /// The error of the rollback, if that failed. The store is then to blame.
    pub(super) rollback: Option<Error>,
    /// The positions of the messages of a batch that failed, if the handler knows them.
    pub(super) failed: Vec<usize>,
    /// Filled if the handler of a batch ended the transaction itself: the positions of the messages whose records may
    /// be committed. A later claim of such a message is a duplicate, although the message was not processed.
    pub(super) recorded: Vec<usize>,
}

impl Failure {
    pub(super) fn of_the_message(error: Error) -> Self {
        Self {
            error,
            of_the_store: false,
            claimed: true,
            rollback: None,
            failed: Vec::new(),
            recorded: Vec::new(),
        }
    }

    pub(super) fn of_the_claim(error: Error) -> Self {
        Self {
            of_the_store: error.kind().concerns_the_store(),
            claimed: error.kind() == ErrorKind::PayloadMismatch,
            ..Self::of_the_message(error)
        }
    }

    /// Creates the failure of a transaction that could not begin, or of a lease.
    pub(crate) fn of_the_store(error: Error) -> Self {
        Self {
            of_the_store: true,
            claimed: false,
            ..Self::of_the_message(error)
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}
