//! [`Failure`]: what is known about a failed attempt.

use crate::error::{Error, ErrorKind, HandlerProgress, Remains, is_early_end};
use crate::inbox::RetryPolicy;

/// A failed attempt to process one or more messages.
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the next message would fail for the same reason, so that trying it is pointless.
    pub(crate) caused_by_store: bool,
    /// Whether the message was claimed as new. That proves that no earlier attempt was committed.
    pub(crate) claimed: bool,
    /// Whether the store says that the transaction has ended before its commit or rollback.
    ended_early: bool,
    /// The error of the rollback, if that failed. The store is then to blame.
    pub(super) rollback_error: Option<Error>,
    /// What is stored of each new message.
    pub(super) remains: Remains,
    /// The positions of the messages of a batch that failed, if the handler knows them.
    pub(super) failed_positions: Vec<usize>,
    /// Filled if the handler of a batch ended the transaction itself: the positions of the messages whose records may
    /// be committed. A later claim of such a message is a duplicate, although the message was not processed.
    pub(super) recorded_positions: Vec<usize>,
    /// If a stale connection was the cause, how many of those a call can meet. Otherwise 0.
    pub(super) max_stale_retries: usize,
}

impl Failure {
    pub(super) fn from_message_error(error: Error) -> Self {
        Self {
            error,
            caused_by_store: false,
            claimed: true,
            ended_early: false,
            rollback_error: None,
            remains: Remains::Undone,
            failed_positions: Vec::new(),
            recorded_positions: Vec::new(),
            max_stale_retries: 0,
        }
    }

    /// Creates the failure that a commit or rollback reports.
    pub(super) fn from_tx_end_error(error: Error) -> Self {
        Self {
            caused_by_store: error.kind().is_store_wide(),
            ended_early: is_early_end(&error),
            ..Self::from_message_error(error)
        }
    }

    pub(super) fn from_claim_error(error: Error) -> Self {
        Self {
            caused_by_store: error.kind().is_store_wide(),
            claimed: error.kind() == ErrorKind::PayloadMismatch,
            ..Self::from_message_error(error)
        }
    }

    /// Notes that other messages would fail too, and the error of the rollback if there was one.
    pub(super) fn into_store_failure(self, rollback_error: Option<Error>) -> Self {
        Self {
            caused_by_store: true,
            rollback_error,
            ..self
        }
    }

    /// Notes what an early end has left of the messages that the handler got.
    pub(super) fn with_progress(mut self, progress: HandlerProgress) -> Self {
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
            || self.caused_by_store
            || self.error.may_have_effects()
            || self.error.kind() == ErrorKind::Poison
        {
            return self;
        }
        if retry.attempts() == 1 {
            // The handler may be unable to run twice, so the caller has to repeat the call.
            self.error = Error::of_handler(ErrorKind::Conflict, self.error);
        } else {
            self.max_stale_retries = pool_size.unwrap_or(1);
        }
        self
    }

    /// Creates the failure of a transaction that could not begin, or of a lease.
    pub(crate) fn from_store_error(error: Error) -> Self {
        Self {
            caused_by_store: true,
            claimed: false,
            ..Self::from_message_error(error)
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}
