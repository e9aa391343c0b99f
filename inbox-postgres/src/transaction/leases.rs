//! Commits leases on a server with synchronous standbys.
//!
//! A publish or a step cannot be undone, so its message must be as durable as a commit. But if the caller gives up a
//! waiting commit, the messages lose an attempt. So this commit fails instead of waiting for long, wherever it can.

use inbox_core::{Error, ErrorKind, Result};

use super::PostgresTx;
use super::replicas::{CAN_READ_STANDBY_LSNS, COMMITS_WAIT, NOT_CONFIRMED, confirmed, lacks_standbys};
use crate::driver::{Pool, Query};
use crate::error;

impl<P: Pool> PostgresTx<P> {
    /// Commits, and confirms that. After an error, the leases may be stored.
    pub(crate) async fn commit_leases(mut self) -> Result<()> {
        // A role that sees the standbys' positions leaves the wait to the confirmation, which has a time limit.
        let prepare = format!(
            "SELECT CASE WHEN {} THEN NULL WHEN {CAN_READ_STANDBY_LSNS} AND {COMMITS_WAIT}
                 THEN set_config('synchronous_commit', 'local', true) ELSE '' END",
            lacks_standbys()
        );
        let prepared: Option<String> = self.value(Query::unprepared(prepare)).await?;
        if prepared.is_none() {
            // This closes the connection, so that the next one can reach a new primary.
            return Err(Error::new(ErrorKind::Unavailable, NOT_CONFIRMED));
        }
        let commit = confirmed(self.guard.commit());
        let ended = P::end(self.conn(), &commit).await;
        // The statements were the store's own, so an unknown code is a proxy's word for an outage.
        ended.map_err(error::from_begin::<P::Connection>)?;
        if !self.broken {
            self.conn.release();
        }
        Ok(())
    }
}
