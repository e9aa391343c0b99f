//! [`CommitGuard`], which stops the application from committing its own transaction after an enqueue was left half
//! done.
//!
//! We cannot simply call the driver's `abort_transaction`. The driver would then run the application's later writes
//! outside any transaction, and its retry helper `and_run2` would return `Ok` without committing. Instead, we let the
//! driver believe that the transaction is still open, and make the server reject the commit.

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

/// How many times to send `abortTransaction`. Two attempts can fail for harmless reasons: the server rejects an abort
/// that is the transaction's first command, and after a failover an attempt may reach the former primary.
const ABORT_TRIES: u32 = 3;

/// Stops the application from committing a half-done enqueue in its own session.
///
/// If the guard is dropped before the enqueue has finished, it [makes the server reject](block) all further commands on
/// the session. That is skipped if the server has confirmed that the transaction is aborted.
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
        // Dropping `self` makes this session unusable, so the driver must not retry on it. Keep only the driver error's
        // kind as the source, because the full error may have the `TransientTransactionError` label, which triggers a
        // retry.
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
        // The application's commit normally fails now. But if none of the transaction's operations completed, the
        // driver reports success without contacting the server, and this warning is the only sign of the failure.
        tracing::warn!(
            code = "mongodb_enqueue_aborted",
            group = %self.group,
            help = "Run the transaction again in a new session, because the server now refuses this session.",
            "an enqueue failed or was canceled; nothing in its MongoDB transaction is stored, even if the commit \
             reports success"
        );
    }
}

/// Returns a cluster time with an empty signature, which makes the server reject any command that carries it. A session
/// keeps the highest cluster time that it has seen, so we use the maximum timestamp to make this one permanent.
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
/// This runs in `Drop`, which cannot await an abort, and a background abort could arrive after the application's
/// commit. Instead, we give the session an invalid cluster time. The driver sends that value with every command, and it
/// is the only session state that we can change synchronously. Other sessions are unaffected, because the driver never
/// copies the value to the client.
fn block(session: &mut ClientSession, longest_wait: Duration) {
    if let Some(time) = invalid_cluster_time() {
        session.advance_cluster_time(&time);
    }
    let client = session.client();
    let id = session.id().clone();
    if let Ok(runtime) = Handle::try_current() {
        // The invalid cluster time also makes the server reject an abort, so kill the session to release its locks.
        // Give up after a timeout, because session ids are reused, and a late kill could hit the next user of this id.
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
