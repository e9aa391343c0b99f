//! [`Confirmations`], which waits for a new lease and its message to be replicated before the lease is handed out.
//!
//! Without this, a primary that is partitioned from its replicas could hand out messages that will not exist after the
//! failover.

use std::sync::Arc;

use inbox_core::{ConsumerGroup, Result};
use parking_lot::Mutex;

use crate::connection::{Connection, Database};
use crate::schema::{ScriptCall, lua};
use crate::transaction::{Guards, WaitFor};

/// Tracks the script calls that undo leases whose replication was not confirmed.
///
/// We keep each undo until it has been replicated too, because a promoted replica may have received the lease but not
/// its undo.
#[derive(Default)]
pub(crate) struct Confirmations {
    undos: Mutex<Vec<Arc<ScriptCall>>>,
}

/// The operation's description in "could not ..." error messages.
const UNDO: &str = "undo leases that the replicas have not confirmed";

/// Starts building the script call that undoes leases. The caller appends the leases.
pub(super) fn undo_leases(db: &Database, group: &ConsumerGroup) -> ScriptCall {
    db.script(lua!("undo_leases"), group).arg(&db.keys.probe)
}

impl Confirmations {
    /// Waits until the leases just written on `connection` are replicated. On failure, runs `undo` to release the
    /// leases without counting an attempt.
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
        // Try the undo now, in case the process exits. Errors can be ignored, because `finish_undos` repeats the call
        // and reports them.
        let _: Result<()> = db.call(&undo, UNDO).await;
        Err(error)
    }

    /// Reruns all outstanding undos and waits for their replication.
    ///
    /// Call this before acquiring new leases. It fails while the replicas are still unreachable, which keeps more undos
    /// from piling up.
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
