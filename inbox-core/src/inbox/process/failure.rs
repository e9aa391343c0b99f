//! [`Failure`]: what is known about a failed attempt.

use crate::error::{Error, ErrorKind, HandlerProgress, Remains, is_early_end};
use crate::inbox::RetryPolicy;

/// A failed attempt to process one or more messages.
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the next message would fail for the same reason, so that trying it is pointless.
    pub(crate) of_the_store: bool,
    /// Whether the message was claimed as new. That proves that no earlier attempt was committed.
    pub(crate) claimed: bool,
    /// Whether the store says that the transaction has ended before its commit or rollback.
    ended_early: bool,
    /// The error of the rollback, if that failed. The store is then to blame.
    pub(super) rollback: Option<Error>,
    /// What is stored of each new message.
    pub(super) remains: Remains,
    /// The positions of the messages of a batch that failed, if the handler knows them.
    pub(super) failed: Vec<usize>,
    /// Filled if the handler of a batch ended the transaction itself: the positions of the messages whose records may
    /// be committed. A later claim of such a message is a duplicate, although the message was not processed.
    pub(super) recorded: Vec<usize>,
    /// If a stale connection was the cause, how many of those a call can meet. Otherwise 0.
    pub(super) most_stale: usize,
}

impl Failure {
    pub(super) fn of_the_message(error: Error) -> Self {
        Self {
            error,
            of_the_store: false,
            claimed: true,
            ended_early: false,
            rollback: None,
            remains: Remains::Undone,
            failed: Vec::new(),
            recorded: Vec::new(),
            most_stale: 0,
        }
    }

    /// Creates the failure that a commit or rollback reports.
    pub(super) fn of_the_end(error: Error) -> Self {
        Self {
            of_the_store: error.kind().concerns_the_store(),
            ended_early: is_early_end(&error),
            ..Self::of_the_message(error)
        }
    }

    pub(super) fn of_the_claim(error: Error) -> Self {
        Self {
            of_the_store: error.kind().concerns_the_store(),
            claimed: error.kind() == ErrorKind::PayloadMismatch,
            ..Self::of_the_message(error)
        }
    }

    /// Notes that other messages would fail too, and the error of the rollback if there was one.
    pub(super) fn with_store_to_blame(self, rollback: Option<Error>) -> Self {
        Self {
            of_the_store: true,
            rollback,
            ..self
        }
    }

    /// Notes what an early end has left of the messages that the handler got.
    pub(super) fn after(mut self, progress: HandlerProgress) -> Self {
        if self.ended_early {
            self.remains = Remains::of(self.error.early_end(), progress);
        }
        if self.remains != Remains::Undone {
            self.error = self.error.with_possible_effects();
        }
        self
    }

    /// Notes that the handler has failed on a stale connection, unless the rollback or the handler says more.
    pub(super) fn on_stale_connection(mut self, retry: RetryPolicy, pool_size: Option<usize>) -> Self {
        if self.ended_early
            || self.of_the_store
            || self.error.may_have_effects()
            || self.error.kind() == ErrorKind::Poison
        {
            return self;
        }
        if retry.attempts() == 1 {
            // The handler may be unable to run twice, so the caller has to repeat the call.
            self.error = Error::of_handler(ErrorKind::Conflict, self.error);
        } else {
            self.most_stale = pool_size.unwrap_or(1);
        }
        self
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
