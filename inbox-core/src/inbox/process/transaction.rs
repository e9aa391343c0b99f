//! Begins, commits and rolls back the transaction of one attempt.

use std::time::Duration;

use super::failure::Failure;
use crate::claim::Claim;
use crate::error::{Error, ErrorKind, HandlerProgress, Result, chain};
use crate::inbox::Inbox;
use crate::inbox::deadline::Deadline;
use crate::message::Delivery;
use crate::store::Transactions;
use crate::store::internal::idle_limit;
use crate::telemetry::meter;

impl<S: Transactions> Inbox<S> {
    /// Begins a transaction and claims the messages in it.
    ///
    /// `handler_time` is how long the handler may run. We set the database's idle-in-transaction timeout somewhat
    /// higher, so that the database does not abort a slow handler's transaction. With `None`, we set no such timeout.
    pub(crate) async fn begin(
        &self,
        deliveries: &[Delivery],
        handler_time: Option<Duration>,
        deadline: Deadline,
    ) -> Result<(S::Tx, Vec<Result<Claim>>), Failure> {
        let claim = match deliveries {
            &[delivery] if delivery.token().is_none() => Some((self.group(), delivery)),
            _ => None,
        };
        let begin = async {
            match (handler_time, claim) {
                (Some(time), _) => self.store.begin_limited(idle_limit(self.store(), time), claim).await,
                (None, Some((group, delivery))) => self.store.begin_with_claim(group, delivery).await,
                (None, None) => Ok((self.store.begin().await?, false)),
            }
        };
        let result = deadline.await_store(begin, ErrorKind::Busy).await;
        let (tx, is_new) = result.map_err(Failure::from_store_error)?;
        if is_new {
            return Ok((tx, vec![self.verify(Ok(Claim::New), &deliveries[0])]));
        }
        self.claim_or_abort(tx, deliveries, deadline).await
    }

    /// Claims the messages in a transaction that has just begun, and rolls the transaction back if claiming fails.
    pub(crate) async fn claim_or_abort(
        &self,
        mut tx: S::Tx,
        deliveries: &[Delivery],
        deadline: Deadline,
    ) -> Result<(S::Tx, Vec<Result<Claim>>), Failure> {
        let claims = self.claim_or_settle_all(&mut tx, deliveries);
        match deadline.await_store(claims, ErrorKind::Busy).await {
            Ok(claims) => Ok((tx, claims)),
            Err(error) => Err(self.abort(tx, Failure::from_claim_error(error), deadline).await),
        }
    }

    /// Commits if the handler succeeded, and otherwise rolls back.
    pub(super) async fn commit_or_roll_back<T>(
        &self,
        mut tx: S::Tx,
        result: Result<T>,
        deadline: Deadline,
    ) -> Result<T, Failure> {
        match result {
            Ok(value) => match self.commit(tx, deadline).await {
                Ok(()) => Ok(value),
                Err(failure) => Err(failure.with_progress(HandlerProgress::Succeeded)),
            },
            Err(error) => {
                let is_stale = chain(&error).any(|cause| self.store.close_if_stale(&mut tx, cause));
                let mut failure = self.abort(tx, Failure::from_message_error(error), deadline).await;
                if is_stale {
                    failure = failure.on_stale_connection(self.retry, self.store.pool_size());
                }
                Err(failure.with_progress(HandlerProgress::Started))
            }
        }
    }

    pub(crate) async fn commit(&self, tx: S::Tx, deadline: Deadline) -> Result<(), Failure> {
        self.await_commit(self.store.commit(tx), deadline).await
    }

    /// Waits for a commit to finish. A commit that times out may still succeed on the server, so a timeout is reported
    /// as [`ErrorKind::OutcomeUnknown`].
    pub(crate) async fn await_commit<T>(
        &self,
        commit: impl Future<Output = Result<T>>,
        deadline: Deadline,
    ) -> Result<T, Failure> {
        let _time = meter::time_commit(self.group());
        let committed = deadline.await_store(commit, ErrorKind::TimedOut).await;
        self.wakeups.committed();
        committed.map_err(|error| {
            let error = match error.kind() {
                ErrorKind::TimedOut => Error::new(
                    ErrorKind::OutcomeUnknown,
                    "the store did not answer the commit in time, so the message may or may not be processed; process \
                     it again, and do not undo anything: if the commit succeeded, it is a duplicate",
                ),
                _ => error,
            };
            Failure::from_tx_end_error(error)
        })
    }

    /// Rolls back after `failure`, and returns the failure to report.
    ///
    /// The rollback can reveal a bigger problem: the transaction had already ended, or the store is not responding. The
    /// returned failure then reflects that problem.
    pub(super) async fn abort(&self, tx: S::Tx, failure: Failure, deadline: Deadline) -> Failure {
        if failure.error.kind() == ErrorKind::TimedOut && deadline.has_passed() {
            drop(tx); // The store rolls back in the background. No time is left to wait, or to try other messages.
            return failure.into_store_failure(None);
        }
        match deadline.wait(self.roll_back(tx)).await {
            Ok(()) => failure,
            Err(error) if matches!(error.kind(), ErrorKind::TransactionEnded | ErrorKind::Conflict) => {
                Failure::from_tx_end_error(error.with_source(failure.error))
            }
            // The handler failed, and the rollback then found the connection dead. The lost connection is probably why
            // the handler failed, but a custom error type can hide the driver's error from us. Report the failure as
            // `Unavailable`, so that it is retried.
            Err(error) if error.kind() == ErrorKind::Unavailable && failure.error.kind() == ErrorKind::Handler => {
                Failure::from_message_error(Error::of_handler(error.kind(), failure.error))
                    .into_store_failure(Some(error))
            }
            Err(error) => failure.into_store_failure(Some(error)),
        }
    }

    /// Rolls back the transaction, waiting up to five seconds for the result. After a timeout, the store finishes the
    /// rollback in the background.
    pub(crate) async fn roll_back(&self, tx: S::Tx) -> Result<()> {
        const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);
        let rolled_back = tokio::time::timeout(ROLLBACK_TIMEOUT, self.store.rollback(tx)).await;
        rollback_result(rolled_back.ok())
    }
}

/// `answer` is `None` if the store did not answer in time.
fn rollback_result(answer: Option<Result<()>>) -> Result<()> {
    let rolled_back = answer.unwrap_or_else(|| {
        Err(Error::new(
            ErrorKind::Unavailable,
            "the store did not answer the rollback",
        ))
    });
    if let Err(error) = &rolled_back {
        tracing::debug!(%error, "the rollback failed; the database rolls back when the connection is closed");
    }
    rolled_back
}
