//! Claims and enqueues in a transaction that the caller has begun.

use std::marker::PhantomData;
use std::time::Duration;

use inbox_core::{
    Claim, ClaimIn, ConsumerGroup, Delivery, EnqueueIn, Enqueued, Error, ErrorKind, PendingMessage, Result, async_trait,
};
use mongodb::ClientSession;
use mongodb::bson::doc;
use mongodb::error::ErrorKind as Cause;

use crate::MongoInbox;
use crate::error::{During, is_from_the_driver};
use crate::server::require_majority;
use crate::work::{Owner, Work, only};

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

/// A call that is cancelled aborts the transaction, and so does an error of the driver. Except after a
/// [conflict](ErrorKind::Conflict), the session then refuses all writes and commits, so start a new one.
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
        let mut guard = CommitGuard::new(session).await?;
        let answers = async { self.work_in(guard.session).await?.enqueue(messages).await }.await;
        match answers {
            // The server aborts a transaction at a conflict, but knows nothing of a command that has not reached it.
            Err(error) if is_from_the_driver(&error) && error.kind() != ErrorKind::Conflict => {
                let message = format!("{error}; the transaction is aborted, so run it again in a new session");
                Err(Error::new(error.kind(), message).with_source(error))
            }
            answers => {
                guard.stand_in = None;
                answers
            }
        }
    }
}

/// Keeps the caller from committing after an unfinished enqueue, which may have written a record but not its message.
///
/// Aborting would not do, because the driver then sends further writes outside any transaction. So the session is dropped,
/// which aborts it, and a snapshot session takes its place, which can neither write nor commit.
struct CommitGuard<'s> {
    session: &'s mut ClientSession,
    stand_in: Option<ClientSession>,
}

impl<'s> CommitGuard<'s> {
    /// Sends nothing to the server.
    async fn new(session: &'s mut ClientSession) -> Result<Self> {
        let client = session.client();
        let stand_in = client
            .start_session()
            .snapshot(true)
            .await
            .during("enqueue a message")?;
        Ok(Self {
            session,
            stand_in: Some(stand_in),
        })
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        if let Some(stand_in) = self.stand_in.take() {
            *self.session = stand_in;
        }
    }
}
