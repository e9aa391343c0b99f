//! [`Confirmations`], which waits until a new lease on a message is replicated before a consumer gets the lease.
//!
//! A primary that is cut off from its replicas may hold messages that the replicas never received. Without this wait, a
//! consumer could process such a message, although the message disappears in the coming failover.

use std::sync::Arc;

use inbox_core::{ConsumerGroup, Result};
use parking_lot::Mutex;

use crate::connection::{Connection, Database};
use crate::schema::{ScriptCall, lua};
use crate::transaction::{Guards, WaitFor};

/// Waits for new leases to reach the replicas, and releases the leases if that wait fails. The script call that
/// releases them is called an undo.
///
/// We keep repeating an undo until it has been replicated too. Otherwise, a failover could promote a replica that
/// received the lease but not the undo.
#[derive(Default)]
pub(crate) struct Confirmations {
    undos: Mutex<Vec<Arc<ScriptCall>>>,
}

/// The operation's description in "could not ..." error messages.
const UNDO: &str = "undo leases that the replicas have not confirmed";

/// Starts building the script call that releases new leases if the replicas do not confirm them. The caller appends the
/// leases as arguments.
pub(super) fn undo_leases(db: &Database, group: &ConsumerGroup) -> ScriptCall {
    db.script(lua!("undo_leases"), group).arg(&db.keys.probe)
}

impl Confirmations {
    /// Waits until the leases just written on `connection` are replicated. On failure, runs `undo`, which restores
    /// the messages' previous state.
    pub(super) async fn confirm(
        &self,
        db: &Database,
        wait_for: WaitFor,
        mut connection: Connection,
        undo: ScriptCall,
    ) -> Result<()> {
        let Err(error) = wait_for.wait(&mut connection, None).await else {
            return Ok(());
        };
        drop(connection);
        let undo = Arc::new(undo);
        self.undos.lock().push(Arc::clone(&undo));
        // Release the leases now, in case the process exits before it can retry. Errors can be ignored, because
        // `finish_undos` repeats this call before we acquire the next lease, and reports them then.
        let _: Result<()> = db.call(&undo, UNDO).await;
        Err(error)
    }

    /// Reruns the outstanding undos (script calls that release unreplicated leases), and waits until they are
    /// replicated.
    ///
    /// Call this before acquiring new leases. While the replicas are unreachable, this call fails, so we do not acquire
    /// more leases that we would only have to release again.
    pub(super) async fn finish_undos(&self, guards: &Guards) -> Result<()> {
        let Some(wait_for) = guards.wait_for else { return Ok(()) };
        let undos = self.undos.lock().clone();
        for undo in undos {
            let mut connection = guards.db.connection().await?;
            let () = connection.call(None, &undo, UNDO).await?;
            wait_for.wait(&mut connection, None).await?;
            self.undos.lock().retain(|other| !Arc::ptr_eq(other, &undo));
        }
        Ok(())
    }
}
