//! Deletes pending messages under their leases.

use foldhash::{HashMap, HashMapExt};
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease, PendingState, Result};

use super::row::state;
use crate::driver::Pool;
use crate::identity::Identity;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

impl<P: Pool> PostgresInbox<P> {
    async fn settle_one(&self, tx: &mut PostgresTx<P>, key: &Key, token: i64) -> Result<Option<PendingState>> {
        let settle = self.on_message(&self.sql.settle.one, key).bind(token);
        let Some(mut row) = tx.rows(settle).await?.pop() else {
            return Ok(None);
        };
        Identity::remember(tx.parts().1, &mut row)?;
        let previous = state(&mut row, 3)?;
        tx.add_messages((previous == PendingState::Running).into()).await?;
        Ok(Some(previous))
    }

    pub(super) async fn settle_all(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        if let [lease] = leases {
            let key = Key::new(group.clone(), lease.id);
            return Ok(vec![self.settle_one(tx, &key, lease.token).await?]);
        }
        let mut states = HashMap::with_capacity(leases.len());
        let deletion = self.on_leases(&self.sql.settle.batch, group, leases);
        let mut row = tx.row_with_identity(deletion).await?;
        for (column, state) in [(3, PendingState::Running), (4, PendingState::Leased)] {
            states.extend(row.take::<Vec<Uuid>>(column)?.into_iter().map(|id| (id, state)));
        }
        // A leased message is counted when it is claimed.
        let running = states.values().filter(|state| **state == PendingState::Running).count();
        tx.add_messages(running).await?;
        Ok(leases.iter().map(|lease| states.remove(&lease.id.as_uuid())).collect())
    }

    /// Does not wait for the disk. If the commit is lost, a relay only publishes the messages again.
    pub(crate) async fn delete_finished(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let setup = format!("{}; SET LOCAL synchronous_commit = off", self.shared.with_indexes);
        let deletion = self.on_leases(&self.sql.settle.finish, group, leases);
        self.run_with(&setup, deletion).await.map(drop)
    }
}
