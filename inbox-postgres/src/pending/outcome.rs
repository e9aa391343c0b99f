//! Stores how a pending message ended, as the answer in its record.

use inbox_core::{Key, Resolution, Result};

use super::PendingTable;
use crate::connection::rows;
use crate::driver::{Connection, Pool};

impl<P: Pool> PendingTable<'_, P> {
    /// Writes nothing if the table has no `answer` column, or the role may not update it.
    ///
    /// A failed statement would abort the transaction, so we ask the catalog first. The result can't be cached, because
    /// each transaction may have another role.
    pub(crate) async fn write_outcome_on<C: Connection>(&self, conn: &mut C, key: &Key, outcome: &[u8]) -> Result<()> {
        let sql = self.with_qualified_names(conn).await?.sql;
        let Some(mut privileges) = rows(conn, self.db.query(&sql.settle.may_write_outcome.sql))
            .await?
            .pop()
        else {
            return Ok(());
        };
        // A canceled message keeps the time when it was stored, as on the other stores.
        let sets_time = privileges.take::<i64>(0)? == 1 && outcome != Resolution::Canceled.to_bytes();
        let write = if sets_time {
            &sql.write_outcome_with_time
        } else {
            &sql.write_outcome
        };
        self.records
            .write_answer_with(write, conn, key, outcome)
            .await
            .map(drop)
    }
}
