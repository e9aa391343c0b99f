//! [`Failure`]: what is known about a failed attempt.

use crate::error::{Error, ErrorKind, HandlerProgress, Remains, is_early_end};
use crate::inbox::RetryPolicy;

/// A failed attempt to process one or more messages.
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// Whether the store itself failed or the call ran out of time. Other messages would then fail in the same way, so
    /// there is no point in trying them.
    pub(crate) caused_by_store: bool,
    /// Whether this attempt proves that no earlier attempt committed. It does if it found the message still
    /// unprocessed, or recorded with a different payload.
    pub(crate) claimed: bool,
    /// Whether the store reported that the transaction had already ended when we tried to commit or roll back.
    ended_early: bool,
    /// The rollback's error, if the rollback also failed. A failed rollback counts as a store failure.
    pub(super) rollback_error: Option<Error>,
    /// What the failed transaction left in the store for the messages that it was processing. Normally nothing, but a
    /// handler's own `COMMIT`, for example, can leave writes behind.
    pub(super) remains: Remains,
    /// The batch indexes of the messages that failed. Empty if we don't know which messages caused the failure.
    pub(super) failed_positions: Vec<usize>,
    /// The batch indexes of the messages that may be recorded as processed despite the failure, because the handler
    /// ended the transaction itself. Another attempt would report such a message as a duplicate, even if its handler
    /// never ran.
    pub(super) recorded_positions: Vec<usize>,
    /// How many retries the call may make without counting them as attempts. 0 unless the connection was *stale*,
    /// meaning that a schema migration had invalidated its prepared statements.
    ///
    /// Every pooled connection can be stale, so we allow one retry for each, or a single retry if the pool size is
    /// unknown.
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

    /// Creates a failure from an error returned by a commit or rollback.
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

    /// Marks this as a store failure, which would affect other messages too, and attaches the rollback's error, if any.
    pub(super) fn into_store_failure(self, rollback_error: Option<Error>) -> Self {
        Self {
            caused_by_store: true,
            rollback_error,
            ..self
        }
    }

    /// Works out what the failed transaction left in the store, given how far the handler got.
    ///
    /// Normally a failure leaves nothing. But if the transaction ended early, through the handler's own `COMMIT` for
    /// example, some writes may be stored. We then flag the error, so that nobody retries the message without checking.
    pub(super) fn with_progress(mut self, progress: HandlerProgress) -> Self {
        if self.ended_early {
            self.remains = Remains::of(self.error.early_end(), progress);
        }
        if self.remains != Remains::Undone {
            self.error = self.error.with_possible_effects();
        }
        self
    }

    /// Makes a handler's failure retryable, after the store has found that a schema migration invalidated the
    /// connection's prepared statements. The handler may succeed on another connection.
    ///
    /// Does nothing if a retry would be unsafe or useless:
    ///
    /// - the transaction ended early, or some of the handler's writes may be stored,
    /// - the store itself failed,
    /// - the handler returned a poison error, which says that the message can never be processed.
    pub(super) fn on_stale_connection(mut self, retry: RetryPolicy, pool_size: Option<usize>) -> Self {
        if self.ended_early
            || self.caused_by_store
            || self.error.may_have_effects()
            || self.error.kind() == ErrorKind::Poison
        {
            return self;
        }
        if retry.attempts() == 1 {
            // Retries are disabled, possibly because the handler cannot run twice. Do not retry here, but change the
            // error's kind to the retryable `Conflict`, so that the caller knows that trying again can help.
            self.error = Error::of_handler(ErrorKind::Conflict, self.error);
        } else {
            self.max_stale_retries = pool_size.unwrap_or(1);
        }
        self
    }

    /// Creates a failure from a store error that occurred while beginning a transaction or acquiring a lease.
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
