//! [`CommitGuard`]: keeps the owner of a session from committing after an enqueue that has not finished.
//!
//! The driver must go on believing that the transaction runs. Otherwise, it sends further writes outside any transaction,
//! and its `and_run2` returns `Ok` without a commit. So only the server may refuse.

use std::time::Duration;

use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use mongodb::bson::{self, Timestamp, doc};
use mongodb::error::ErrorKind as Cause;
use mongodb::{ClientSession, ClusterTime};
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::commit::kill;
use crate::connection::Connection;
use crate::error::{NO_SUCH_TRANSACTION, code_of, is_driver_error};
use crate::schema::Topology;

/// The server refuses an abort that is the first command of a transaction, and the next may meet a former primary.
const ABORT_TRIES: u32 = 3;

/// [Blocks](block) the session when it is dropped, unless the enqueue has finished or the server has confirmed an abort.
pub(crate) struct CommitGuard<'g> {
    pub(crate) session: &'g mut ClientSession,
    conn: &'g Connection,
    group: &'g ConsumerGroup,
    is_armed: bool,
}

impl<'g> CommitGuard<'g> {
    pub(crate) const fn new(conn: &'g Connection, session: &'g mut ClientSession, group: &'g ConsumerGroup) -> Self {
        Self {
            session,
            conn,
            group,
            is_armed: true,
        }
    }

    /// Returns the result of the guarded call, and lets the transaction commit unless that may be half done.
    pub(crate) async fn end<T>(mut self, result: Result<T>) -> Result<T> {
        match result {
            // The server aborts a transaction at a conflict, but knows nothing of a command that has not reached it.
            Err(error) if is_driver_error(&error) && error.kind() != ErrorKind::Conflict => {
                Err(Box::pin(self.abort(error)).await)
            }
            result => {
                self.is_armed = false;
                result
            }
        }
    }

    /// Aborts the transaction after an error of the driver, and returns the error for the caller.
    async fn abort(mut self, error: Error) -> Error {
        if self.abort_on_server().await {
            self.is_armed = false;
            let message = format!("{error}; the transaction is aborted, so run it again");
            return Error::new(error.kind(), message).with_source(error);
        }
        let message = format!("{error}; the transaction cannot be committed, so run it again in a new session");
        let blocked = Error::new(error.kind(), message);
        // Without the labels, because the driver would try again in this session.
        match error.downcast_ref::<Cause>() {
            Some(cause) => blocked.with_source(cause.clone()),
            None => blocked,
        }
    }

    /// Returns whether the server no longer has the transaction. The driver takes this abort for any other command.
    async fn abort_on_server(&mut self) -> bool {
        let client = self.session.client();
        let admin = client.database("admin");
        for _ in 0..ABORT_TRIES {
            // A failover cannot undo an abort, so it needs no majority.
            let abort = admin.run_command(doc! { "abortTransaction": 1, "writeConcern": { "w": 1 } });
            let Err(error) = abort.session(&mut *self.session).await else {
                return true;
            };
            if code_of(&error) == Some(NO_SUCH_TRANSACTION) {
                // After an error, the driver may choose another router, which does not know the transaction.
                let topology = self.conn.hello().await.and_then(|hello| hello.topology());
                return matches!(topology, Ok(Topology::ReplicaSet)) || kill(&client, self.session.id()).await.is_ok();
            }
            if matches!(*error.kind, Cause::ServerSelection { .. }) {
                break;
            }
        }
        false
    }
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        if !self.is_armed {
            return;
        }
        block(self.session, self.conn.longest_wait);
        // The driver confirms a commit by itself if no operation of the transaction has ended.
        tracing::warn!(
            group = %self.group,
            "an enqueue was cancelled or has failed, so nothing of its transaction is stored, and the server refuses \
             its session; run the transaction again in a new session"
        );
    }
}

/// A time that no cluster reaches, without the signature that a server needs to read it.
fn invalid_cluster_time() -> Option<ClusterTime> {
    let end = Timestamp {
        time: u32::MAX,
        increment: u32::MAX,
    };
    let time = doc! { "clusterTime": end, "signature": {} };
    // The function for this has different names in bson 2 and 3.
    ClusterTime::deserialize(bson::Deserializer::new(time.into())).ok()
}

/// Makes the server refuse every further command of a session, and frees the locks of its transaction.
///
/// A drop cannot wait for an abort, so a commit could overtake that. But each command carries the session's cluster time,
/// which is all of a session that changes without an await. The driver never passes it on to the client.
fn block(session: &mut ClientSession, longest_wait: Duration) {
    if let Some(time) = invalid_cluster_time() {
        session.advance_cluster_time(&time);
    }
    let client = session.client();
    let id = session.id().clone();
    if let Ok(runtime) = Handle::try_current() {
        // The server refuses the driver's abort too. A late kill could hit the next user of the session's id.
        runtime.spawn(async move { timeout(longest_wait, kill(&client, &id)).await });
    }
}

pub(crate) fn is_blocked(session: &ClientSession) -> bool {
    let time = session.cluster_time();
    time.is_some() && time == invalid_cluster_time().as_ref()
}

pub(crate) fn session_is_blocked() -> Error {
    let message =
        "an enqueue in this session was cancelled or has failed, so the server refuses it; start a new session";
    Error::new(ErrorKind::TransactionEnded, message)
}
