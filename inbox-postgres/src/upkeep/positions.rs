//! Detects that the sequence for the pending table's `position` column is behind the table's rows. Logical replication
//! copies rows but not sequence values, so new messages would overtake the replicated ones.

use inbox_core::uuid::Uuid;
use inbox_core::{Health, Result};

use super::Maintenance;
use crate::driver::{Pool, Query};
use crate::transaction::PostgresTx;

/// The maximum number of messages that `check` scans. No index supports this query, and the check has to be fast.
const MAX_CHECKED: i64 = 100_000;

impl<P: Pool> Maintenance<'_, P> {
    /// Returns whether the sequence for the `position` column is behind the position of a stored message with an
    /// ordering key. New messages would then overtake that message. Scans at most `limit` messages.
    ///
    /// Roll back `tx` afterwards, because this inserts a dummy row to get the sequence's next value.
    pub(crate) async fn is_sequence_behind(&self, tx: &mut PostgresTx<P>, limit: Option<i64>) -> Result<bool> {
        let query = Query::unprepared(&self.state.positions.are_ahead);
        tx.value(query.bind(Uuid::new_v4()).bind(limit)).await
    }

    pub(crate) async fn check_positions(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        if self.is_sequence_behind(tx, Some(MAX_CHECKED)).await? {
            let problem = format!(
                "the sequence of {} is behind its rows, as after logical replication: new messages overtake older ones \
                 with their ordering key",
                self.db.names.pending
            );
            health.fault(problem, "call `setup`");
        }
        Ok(())
    }
}
