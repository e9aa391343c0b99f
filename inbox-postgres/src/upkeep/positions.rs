//! Notices that the sequence for positions is behind the table. Logical replication copies rows, but not the state of
//! sequences, so new messages would overtake those that were moved.

use inbox_core::uuid::Uuid;
use inbox_core::{Health, Result};

use crate::connection::one;
use crate::driver::{Pool, Query};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// How many messages `check` looks at. No index helps, and it has to be fast.
const MAX_CHECKED: i64 = 100_000;

impl<P: Pool> PostgresInbox<P> {
    /// Looks at no more than `limit` messages. Roll back `tx` afterwards.
    pub(crate) async fn is_sequence_behind(&self, tx: &mut PostgresTx<P>, limit: Option<i64>) -> Result<bool> {
        let query = Query::unprepared(&self.sql.positions.are_ahead);
        one(tx.rows(query.bind(Uuid::new_v4()).bind(limit)).await?)?.take(0)
    }

    pub(crate) async fn check_positions(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        if self.is_sequence_behind(tx, Some(MAX_CHECKED)).await? {
            let problem = format!(
                "the sequence of {} is behind its rows, as after logical replication: new messages overtake older ones \
                 with their ordering key",
                self.sql.names.pending
            );
            health.fault(problem, "call `setup`");
        }
        Ok(())
    }
}
