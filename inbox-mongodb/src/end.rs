//! Commits and rolls back, and frees the locks of a transaction that was left open.

use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, Result};
use mongodb::bson::{Document, doc};
use mongodb::error::{Error as DriverError, TRANSIENT_TRANSACTION_ERROR};
use mongodb::{ClientSession, Collection};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::error::{During, cause_of, convert};
use crate::tx::Usage;
use crate::{MongoInbox, MongoTx};

/// The default of the server's `transactionLifetimeLimitSeconds`, which few users may read.
const LIFETIME: Duration = Duration::from_secs(60);

/// An abort takes longer if an operation of the session is still running, or if there is no majority.
const ABORT_PATIENCE: Duration = Duration::from_secs(1);

impl MongoTx {
    pub(crate) async fn commit(mut self) -> Result<()> {
        self.note_cancellation();
        self.require_intact().await?;
        if self.usage == Usage::Lent {
            let erased = self.require(|mut work| Box::pin(async move { work.erase_traces().await }));
            if let Err(error) = erased.await {
                self.failure.get_or_insert(error);
            }
        }
        if let Some(failure) = self.failure.clone() {
            let _ = self.abort().await;
            return Err(self.explain(failure));
        }
        match self.session.get().commit_transaction().await {
            Ok(()) => {
                self.session.close();
                Ok(())
            }
            Err(error) if error.contains_label(TRANSIENT_TRANSACTION_ERROR) => {
                Err(self.explain(convert("commit", &error)))
            }
            Err(error) => Err(unknown_outcome(&error)),
        }
    }

    pub(crate) async fn roll_back(mut self) -> Result<()> {
        let known = self.failure.clone();
        self.require_intact().await?;
        self.abort().await?;
        // That check finds an aborted transaction after any failed write. The handler's error then says more, unless
        // the transaction was too old.
        let failure = known.or_else(|| self.failure.clone().filter(|_| self.began.elapsed() >= LIFETIME));
        let is_the_cause = |failure: &Error| matches!(failure.kind(), ErrorKind::Conflict | ErrorKind::Unavailable);
        failure
            .filter(is_the_cause)
            .map_or(Ok(()), |failure| Err(self.explain(failure)))
    }

    /// Ends an operation and the transaction: commits if `result` is `Ok`, and otherwise rolls back.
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
        // The driver sends no abort after a cancelled first operation. After an outage, it may send it to another
        // router.
        let may_be_cancelled = self.is_in_operation || (self.usage == Usage::Lent && self.witness.is_none());
        if !may_be_cancelled && self.failure.as_ref().map(Error::kind) != Some(ErrorKind::Unavailable) {
            self.session.close();
        }
        Ok(())
    }

    /// Returns the error of a transaction that cannot continue after `failure`. It is retryable only if another attempt
    /// can end differently.
    pub(crate) fn explain(&self, failure: Error) -> Error {
        let lasted = self.began.elapsed();
        let message = if failure.kind() == ErrorKind::Unavailable && lasted >= LIFETIME {
            format!(
                "the transaction was open for {} seconds, and MongoDB aborts it after 60 by default, so nothing is \
                 stored; do slow work before the transaction, or use smaller batches",
                lasted.as_secs()
            )
        } else if failure.is_retryable() {
            return failure;
        } else {
            "an operation has failed, which ends a transaction in MongoDB, so nothing is stored; return the error \
             from the handler, and use an upsert where a document may exist"
                .into()
        };
        let error = Error::new(ErrorKind::TransactionEnded, message);
        error.with_early_end(EarlyEnd::RolledBack).with_source(failure)
    }
}

fn unknown_outcome(error: &DriverError) -> Error {
    let message = format!(
        "MongoDB has not confirmed the commit, so it may or may not be stored: {}; undo nothing, and try again; if \
         this repeats, check that a majority of each replica set is running",
        error.kind
    );
    Error::new(ErrorKind::OutcomeUnknown, message).with_source(cause_of(error))
}

/// A session whose transaction is aborted in the background, unless it is known to have ended.
///
/// The driver does that only in some states: not during the first operation, and not during a commit.
pub(crate) struct Session {
    /// `None` only while this is dropped.
    driver: Option<ClientSession>,
    /// The collection of records, for as long as the transaction may have locks.
    open_on: Option<Collection<Document>>,
}

impl Session {
    pub(crate) fn new(session: ClientSession, store: &MongoInbox) -> Self {
        Self {
            driver: Some(session),
            open_on: Some(store.0.records.clone()),
        }
    }

    pub(crate) fn get(&mut self) -> &mut ClientSession {
        match &mut self.driver {
            Some(session) => session,
            None => unreachable!("only `drop` takes the session"),
        }
    }

    pub(crate) async fn abort(&mut self) -> Result<()> {
        match timeout(ABORT_PATIENCE, self.get().abort_transaction()).await {
            Ok(_) => Ok(()),
            Err(_) => kill(self.get()).await,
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
                // The first operation may still be on its way. After this one, the driver sends an abort, and the
                // server knows the transaction, so that it refuses to begin it later.
                let _ = records.find_one(doc! { "_id": 0 }).session(&mut session).await;
                let _ = session.abort_transaction().await;
            };
            let _ = timeout(ABORT_PATIENCE, abort).await;
            if let Err(error) = kill(&session).await {
                tracing::debug!(%error, "the server aborts the transaction when its lifetime ends");
            }
        });
    }
}

/// Stops the session's operation, and aborts its transaction on all shards. Users may do this to their own sessions.
async fn kill(session: &ClientSession) -> Result<()> {
    let admin = session.client().database("admin");
    let killed = admin.run_command(doc! { "killSessions": [session.id()] }).await;
    killed.during("roll back").map(drop)
}
