//! Settles pending messages: deletes their rows, provided that the caller's fencing token is still the current one.

use foldhash::HashMap;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease, PendingState, Result};

use super::PendingTable;
use super::row::state;
use super::sql::rows::{settled_batch_row, settled_row};
use crate::driver::Pool;
use crate::transaction::{Identity, PostgresTx};

impl<P: Pool> PendingTable<'_, P> {
    async fn settle_one(&self, tx: &mut PostgresTx<P>, key: &Key, token: i64) -> Result<Option<PendingState>> {
        let settle = self.message_query(&self.sql.settle.settle_one, key).set("token", token);
        let Some(mut row) = tx.rows(settle).await?.pop() else {
            return Ok(None);
        };
        Identity::remember(tx.parts().1, &mut row)?;
        state(&mut row, settled_row::STATE).map(Some)
    }

    pub(crate) async fn settle_all(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        if let [lease] = leases {
            let key = Key::new(group.clone(), lease.id);
            return Ok(vec![self.settle_one(tx, &key, lease.token).await?]);
        }
        let deletion = self.leases_query(&self.sql.settle.settle_batch, group, leases);
        let mut row = tx.row_with_identity(deletion).await?;
        let running: Vec<Uuid> = row.take(settled_batch_row::RUNNING)?;
        let acquired: Vec<Uuid> = row.take(settled_batch_row::LEASED)?;
        let mut states: HashMap<_, _> = running.into_iter().map(|id| (id, PendingState::Running)).collect();
        states.extend(acquired.into_iter().map(|id| (id, PendingState::Leased)));
        Ok(leases.iter().map(|lease| states.remove(&lease.id.as_uuid())).collect())
    }

    /// Deletes finished messages, and commits without waiting for the WAL flush. If the commit is lost, the outbox
    /// relay just publishes the messages again.
    pub(crate) async fn delete_finished(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let setup = format!("{}; SET LOCAL synchronous_commit = off", self.db.setups.with_indexes);
        let deletion = self.leases_query(&self.sql.settle.finish, group, leases);
        self.db.run_with(&setup, deletion).await.map(drop)
    }
}
