//! Commits and rolls back transactions, and releases the locks of abandoned ones.

use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, Result};
use mongodb::bson::{Document, doc};
use mongodb::error::{Error as DriverError, TRANSIENT_TRANSACTION_ERROR};
use mongodb::{Client, ClientSession, Collection};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::guard::is_blocked;
use super::{MongoTx, Usage};
use crate::connection::Connection;
use crate::error::{During, OUTSIDE_STABLE_API, cause_of, code_of, convert};

/// How long to wait for an abort before killing the session. An abort can hang while the session still has a running
/// operation, or while the replica set has no majority.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

impl MongoTx {
    pub(crate) async fn commit(mut self) -> Result<()> {
        self.note_cancellation();
        self.require_intact().await?;
        if self.usage == Usage::SessionExposed {
            let removed = self.run_required(|ops| Box::pin(ops.remove_markers()));
            if let Err(error) = removed.await {
                self.failure.get_or_insert(error);
            }
        }
        if let Some(failure) = self.failure.clone() {
            let _ = self.abort().await;
            return Err(self.explain(failure).await);
        }
        match self.session.get().commit_transaction().await {
            Ok(()) => {
                self.session.close();
                Ok(())
            }
            Err(error) if error.contains_label(TRANSIENT_TRANSACTION_ERROR) => {
                Err(self.explain(convert("commit", &error)).await)
            }
            Err(error) => Err(unknown_outcome(&error)),
        }
    }

    pub(crate) async fn roll_back(mut self) -> Result<()> {
        let known = self.failure.clone();
        self.require_intact().await?;
        self.abort().await?;
        match (known, self.failure.take()) {
            (Some(failure), _) if matches!(failure.kind(), ErrorKind::Conflict | ErrorKind::Unavailable) => {
                Err(self.explain(failure).await)
            }
            // The failure only came to light during this rollback. Usually a write by the handler failed, which aborts
            // the transaction, and the handler's own error says more than ours. Report an error only if the transaction
            // exceeded the server's lifetime limit.
            (None, Some(failure)) => self.lifetime_error(&failure).await.map_or(Ok(()), Err),
            _ => Ok(()),
        }
    }

    /// Ends the current operation, then commits if `result` is `Ok` and rolls back otherwise.
    pub(crate) async fn end<T>(mut self, result: Result<T>) -> Result<T> {
        self.leave(result.as_ref().err().cloned());
        match result {
            Ok(value) => self.commit().await.map(|()| value),
            Err(error) => {
                let _ = self.abort().await;
                Err(error)
            }
        }
    }

    async fn abort(&mut self) -> Result<()> {
        self.session.abort().await?;
        // Dropping a `Session` that we have not closed kills it on the server. We rely on that if the abort above may
        // have missed the transaction:
        //
        // - If the transaction's first operation was cancelled, the driver sends no abort. A handler that has the
        //   session can cancel an operation without our knowledge.
        // - After an outage, the driver may send the abort to a different `mongos`.
        let is_unsure = self.markers.sentinel.is_none() || is_blocked(self.session.get());
        let may_be_cancelled = self.is_in_operation || (self.usage == Usage::SessionExposed && is_unsure);
        if !may_be_cancelled && self.failure.as_ref().map(Error::kind) != Some(ErrorKind::Unavailable) {
            self.session.close();
        }
        Ok(())
    }

    /// Returns the error to report for a transaction that cannot continue after `failure`. The error is retryable only
    /// if a retry could succeed.
    pub(crate) async fn explain(&mut self, failure: Error) -> Error {
        match self.lifetime_error(&failure).await {
            Some(error) => error,
            None if failure.is_retryable() => failure,
            None => {
                let message = "an operation has failed, which ends a transaction in MongoDB, so nothing is stored; \
                               return the error from the handler, and use an upsert where a document may exist";
                rolled_back(message.into(), failure)
            }
        }
    }

    /// Returns an error if `failure` happened because the transaction exceeded the server's lifetime limit.
    async fn lifetime_error(&mut self, failure: &Error) -> Option<Error> {
        let elapsed = self.began.elapsed();
        let limit = self.conn.exceeded_lifetime(failure, elapsed).await?;
        let message = format!(
            "the transaction was open for {:.1} seconds, and the server's transactionLifetimeLimitSeconds is {}, so \
             nothing is stored; do slow work before the transaction, or use smaller batches",
            elapsed.as_secs_f64(),
            limit.as_secs()
        );
        Some(rolled_back(message, failure.clone()))
    }
}

fn rolled_back(message: String, failure: Error) -> Error {
    let error = Error::new(ErrorKind::TransactionEnded, message);
    error.with_early_end(EarlyEnd::RolledBack).with_source(failure)
}

fn unknown_outcome(error: &DriverError) -> Error {
    let message = format!(
        "MongoDB has not confirmed the commit, so it may or may not be stored: {}; undo nothing, and try again; if \
         this repeats, check that a majority of each replica set is running",
        error.kind
    );
    Error::new(ErrorKind::OutcomeUnknown, message).with_source(cause_of(error))
}

/// A driver session that aborts its transaction in the background when dropped, unless we know that it has ended.
///
/// The driver also aborts on drop, but not if the transaction's first operation or its commit is still in flight.
pub(crate) struct Session {
    /// Only `None` during `drop`.
    driver: Option<ClientSession>,
    /// A collection on which `drop` can run a dummy read before it aborts the transaction. `None` once the transaction
    /// is known to hold no locks, in which case `drop` does nothing.
    open_on: Option<Collection<Document>>,
}

impl Session {
    pub(crate) fn new(session: ClientSession, conn: &Connection) -> Self {
        Self {
            driver: Some(session),
            open_on: Some(conn.records.clone()),
        }
    }

    pub(crate) fn get(&mut self) -> &mut ClientSession {
        match &mut self.driver {
            Some(session) => session,
            None => unreachable!("only `drop` takes the session"),
        }
    }

    pub(crate) async fn abort(&mut self) -> Result<()> {
        let session = self.get();
        if timeout(ABORT_TIMEOUT, session.abort_transaction()).await.is_ok() {
            return Ok(());
        }
        match kill(&session.client(), session.id()).await {
            // A client that uses MongoDB's strict Stable API may not call `killSessions`. We can ignore that, because
            // the server aborts the transaction anyway when the session starts its next one.
            Err(error) if code_of(&error) == Some(OUTSIDE_STABLE_API) => Ok(()),
            killed => killed.during("roll back"),
        }
    }

    fn close(&mut self) {
        self.open_on = None;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let (Some(mut session), Some(records), Ok(runtime)) =
            (self.driver.take(), self.open_on.take(), Handle::try_current())
        else {
            return;
        };
        runtime.spawn(async move {
            let abort = async {
                // Until the transaction's first operation has completed, the driver sends no abort, so run a dummy read
                // first. The read also makes the transaction known to the server. If the original first operation
                // arrives after the abort, it then cannot start the transaction again.
                let _ = records.find_one(doc! { "_id": 0 }).session(&mut session).await;
                let _ = session.abort_transaction().await;
            };
            let _ = timeout(ABORT_TIMEOUT, abort).await;
            if let Err(error) = kill(&session.client(), session.id()).await {
                tracing::debug!(error = %error.kind, "the server aborts the transaction when its lifetime ends");
            }
        });
    }
}

/// Interrupts the session's running operation and aborts its transaction on all shards. Users need no privilege to kill
/// their own sessions.
pub(crate) async fn kill(client: &Client, session: &Document) -> mongodb::error::Result<()> {
    let admin = client.database("admin");
    admin.run_command(doc! { "killSessions": [session] }).await.map(drop)
}
