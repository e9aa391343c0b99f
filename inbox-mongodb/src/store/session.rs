//! Claims and enqueues in a transaction that the caller has begun.

use std::marker::PhantomData;
use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::store::internal::only;
use inbox_core::{
    Claim, ClaimIn, ConsumerGroup, Delivery, EnqueueIn, Enqueued, Error, ErrorKind, Key, PendingMessage, Result,
    async_trait,
};
use mongodb::ClientSession;
use mongodb::bson::doc;
use mongodb::error::ErrorKind as Cause;

use crate::MongoInbox;
use crate::error::is_from_the_driver;
use crate::guard::{CommitGuard, is_blocked, session_is_blocked};
use crate::server::require_majority;
use crate::work::{Owner, Work};

/// Returns whether the session has a running transaction. If so, nothing is sent.
///
/// The driver has no method for this. But in a transaction, every driver must refuse a command with a read concern.
pub(crate) async fn is_in_transaction(session: &mut ClientSession) -> bool {
    let admin = session.client().database("admin");
    let ping = admin.run_command(doc! { "ping": 1, "readConcern": {} });
    let answer = ping.session(session).await;
    answer.is_err_and(|error| matches!(*error.kind, Cause::InvalidArgument { .. }))
}

impl MongoInbox {
    async fn work_in<'t>(&'t self, session: &'t mut ClientSession) -> Result<Work<'t, 't>> {
        require_majority(session.client().write_concern())?;
        if is_blocked(session) {
            return Err(session_is_blocked());
        }
        if !is_in_transaction(session).await {
            let message = "the session has no running transaction, so the message would be recorded without its \
                           effects; call `start_transaction` first";
            return Err(Error::new(ErrorKind::TransactionEnded, message));
        }
        self.require_setup().await?;
        Ok(Work {
            store: self,
            session,
            owner: Owner::Caller,
            borrows: PhantomData,
        })
    }
}

#[async_trait]
impl ClaimIn<ClientSession> for MongoInbox {
    async fn claim_in(&self, session: &mut ClientSession, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        only(self.work_in(session).await?.claim(group, &[delivery]).await?)
    }

    async fn claim_batch_in(
        &self,
        session: &mut ClientSession,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        self.work_in(session).await?.claim(group, deliveries).await
    }
}

/// After an error of the driver, the server has aborted the transaction, so a commit fails.
///
/// After a call that is cancelled, or if the server does not confirm that abort, it refuses all commands of the session.
/// Start a new one. If the cancelled call was the transaction's only operation, the driver may confirm a commit without
/// asking the server. Nothing is stored then, and the store logs a warning.
#[async_trait]
impl EnqueueIn<ClientSession> for MongoInbox {
    async fn enqueue_in(
        &self,
        session: &mut ClientSession,
        message: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        only(self.enqueue_batch_in(session, &[(message, delay)]).await?)?
    }

    async fn enqueue_batch_in(
        &self,
        session: &mut ClientSession,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((first, _)) = messages.first() else {
            return self.work_in(session).await.map(|_| Vec::new());
        };
        let guard = CommitGuard::new(self, session, &first.group);
        let answers = async { self.work_in(guard.session).await?.enqueue(messages).await }.await;
        guard.end(answers).await
    }

    async fn replace_in(
        &self,
        session: &mut ClientSession,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let guard = CommitGuard::new(self, session, key.group());
        let previous = async { self.work_in(guard.session).await?.replace(key, new).await }.await;
        guard.end(previous).await
    }
}

impl CommitGuard<'_> {
    /// Returns the result of the guarded call, and lets the transaction commit unless that may be half done.
    async fn end<T>(self, result: Result<T>) -> Result<T> {
        match result {
            // The server aborts a transaction at a conflict, but knows nothing of a command that has not reached it.
            Err(error) if is_from_the_driver(&error) && error.kind() != ErrorKind::Conflict => {
                Err(Box::pin(self.abort(error)).await)
            }
            result => {
                self.disarm();
                result
            }
        }
    }
}
