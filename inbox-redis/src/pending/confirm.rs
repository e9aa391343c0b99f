//! [`Confirmations`]: hands out a lease only if it and its message are as durable as a commit.
//!
//! A primary that is cut off from its replicas shows messages that the next primary will never have.

use std::sync::Arc;

use inbox_core::{ConsumerGroup, Result};
use parking_lot::Mutex;

use crate::connection::{Connection, Database};
use crate::schema::{ScriptCall, lua};
use crate::transaction::{Guards, WaitFor};

/// Keeps the calls that undo unconfirmed leases, until the replicas have them too. The next primary may have got a
/// lease, but not its undo.
#[derive(Default)]
pub(crate) struct Confirmations {
    undos: Mutex<Vec<Arc<ScriptCall>>>,
}

/// Completes the message "could not ..".
const UNDO: &str = "undo leases that the replicas have not confirmed";

/// Starts the call that undoes leases.
pub(super) fn undo_leases(db: &Database, group: &ConsumerGroup) -> ScriptCall {
    db.script(lua!("undo_leases"), group).arg(&db.keys.probe)
}

impl Confirmations {
    /// Waits for the leases that `connection` has just written. If that fails, their attempts do not count.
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
        // At once, because the process may end. `finish_undos` repeats it, and reports its errors.
        let _: Result<()> = db.call(&undo, UNDO).await;
        Err(error)
    }

    /// Call this before a new lease. It fails while the replicas are still missing, so undos do not pile up.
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
