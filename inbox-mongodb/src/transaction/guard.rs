//! [`CommitGuard`], which prevents the application from committing its own transaction after a partial enqueue.
//!
//! We cannot simply call the driver's `abort_transaction`. The driver would then run later writes outside any
//! transaction, and its `and_run2` would return `Ok` without committing. The driver has to keep treating the
//! transaction as open, so the rejection must come from the server.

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

/// An abort can take three attempts: the server rejects it if it is the transaction's first command, and the second
/// attempt may reach a former primary.
const ABORT_TRIES: u32 = 3;

/// Guards an enqueue in the application's session. Dropping the guard [blocks](block) the session, unless the enqueue
/// finished or the server confirmed that the transaction is aborted.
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

    /// Passes through the result of the guarded call. Aborts the transaction first if the call may have left partial
    /// writes.
    pub(crate) async fn end<T>(mut self, result: Result<T>) -> Result<T> {
        match result {
            // After a write conflict, the server has already aborted the transaction. After other driver errors it may
            // not have, for example if the command never reached it.
            Err(error) if is_driver_error(&error) && error.kind() != ErrorKind::Conflict => {
                Err(Box::pin(self.abort(error)).await)
            }
            result => {
                self.is_armed = false;
                result
            }
        }
    }

    /// Aborts the transaction after a driver error, and returns the error to report to the caller.
    async fn abort(mut self, error: Error) -> Error {
        if self.abort_on_server().await {
            self.is_armed = false;
            let message = format!("{error}; the transaction is aborted, so run it again");
            return Error::new(error.kind(), message).with_source(error);
        }
        let message = format!("{error}; the transaction cannot be committed, so run it again in a new session");
        let blocked = Error::new(error.kind(), message);
        // Keep only the error kind. The `TransientTransactionError` label would make the driver retry on this session,
        // which is about to be blocked.
        match error.downcast_ref::<Cause>() {
            Some(cause) => blocked.with_source(cause.clone()),
            None => blocked,
        }
    }

    /// Sends `abortTransaction` as a raw command, so that the driver still considers the transaction open. Returns
    /// whether the transaction is now gone from the server.
    async fn abort_on_server(&mut self) -> bool {
        let client = self.session.client();
        let admin = client.database("admin");
        for _ in 0..ABORT_TRIES {
            // `w: 1` is enough, because a failover cannot undo an abort.
            let abort = admin.run_command(doc! { "abortTransaction": 1, "writeConcern": { "w": 1 } });
            let Err(error) = abort.session(&mut *self.session).await else {
                return true;
            };
            if code_of(&error) == Some(NO_SUCH_TRANSACTION) {
                // In a sharded cluster, `NoSuchTransaction` proves nothing: after an error, the driver may have
                // switched to a `mongos` that never saw the transaction. Kill the session to be sure.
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
        // This warning may be the only sign of the failure: if none of the transaction's operations completed, the
        // driver reports a successful commit without contacting the server.
        tracing::warn!(
            group = %self.group,
            "an enqueue was cancelled or has failed, so nothing of its transaction is stored, and the server refuses \
             its session; run the transaction again in a new session"
        );
    }
}

/// Returns a cluster time that the server rejects because its signature is empty. The timestamp is the maximum, so that
/// no real cluster time ever replaces it in the session.
fn invalid_cluster_time() -> Option<ClusterTime> {
    let end = Timestamp {
        time: u32::MAX,
        increment: u32::MAX,
    };
    let time = doc! { "clusterTime": end, "signature": {} };
    // Use the deserializer directly, because the helper function has different names in bson 2 and 3.
    ClusterTime::deserialize(bson::Deserializer::new(time.into())).ok()
}

/// Makes the server reject all further commands on `session`, and releases its transaction's locks in the background.
///
/// `Drop` cannot await an abort, so the application's commit could arrive first. Instead, we poison the session's
/// cluster time, which is sent with every command and is the only session state that we can change synchronously. The
/// driver never copies it to the client, so other sessions are unaffected.
fn block(session: &mut ClientSession, longest_wait: Duration) {
    if let Some(time) = invalid_cluster_time() {
        session.advance_cluster_time(&time);
    }
    let client = session.client();
    let id = session.id().clone();
    if let Ok(runtime) = Handle::try_current() {
        // The server now rejects the driver's abort too, so kill the session. The timeout matters because session ids
        // are reused, and a late kill could hit the next user of this id.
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
