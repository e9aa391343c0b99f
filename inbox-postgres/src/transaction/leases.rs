//! Commits leases on a server with synchronous standbys.
//!
//! Publishing a message or running a pre-transaction step can't be undone, so the leased message must have reached the
//! standbys first. But if the caller times out while the commit waits for them, each message loses an attempt. Wherever
//! possible, this commit therefore fails fast instead of waiting.

use inbox_core::{Error, ErrorKind, Result};

use super::PostgresTx;
use super::replicas::{CAN_READ_STANDBY_LSNS, COMMITS_WAIT, NOT_CONFIRMED, confirmed, lacks_standbys};
use crate::driver::{Pool, Query};
use crate::error;

impl<P: Pool> PostgresTx<P> {
    /// Commits, and waits until the synchronous standbys have the commit. The leases may be stored even if this returns
    /// an error.
    pub(crate) async fn commit_leases(mut self) -> Result<()> {
        // Fail early (NULL) if too few standbys are connected. If the role can read their WAL positions, commit locally
        // and wait in the confirmation instead, which has a timeout.
        let prepare = format!(
            "SELECT CASE WHEN {} THEN NULL WHEN {CAN_READ_STANDBY_LSNS} AND {COMMITS_WAIT}
                 THEN set_config('synchronous_commit', 'local', true) ELSE '' END",
            lacks_standbys()
        );
        let prepared: Option<String> = self.value(Query::unprepared(prepare)).await?;
        if prepared.is_none() {
            // Returning drops the transaction and closes its connection, so the next attempt can reach a new primary.
            return Err(Error::new(ErrorKind::Unavailable, NOT_CONFIRMED));
        }
        let commit = confirmed(self.guard.commit());
        let ended = P::end(self.conn(), &commit).await;
        // No handler ran in this transaction, so treat errors like those of `BEGIN`: an unrecognized code is a proxy
        // reporting an outage.
        ended.map_err(error::from_begin::<P::Connection>)?;
        if !self.broken {
            self.conn.release();
        }
        Ok(())
    }
}
