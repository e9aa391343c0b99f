//! Deletes pending messages under their leases.

use foldhash::{HashMap, HashMapExt};
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease, PendingState, Result};

use super::row::state;
use crate::driver::{Pool, Query};
use crate::identity::Identity;
use crate::sql::Deletion;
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
        for deletion in self.deletions(&self.sql.settle.batch, group, leases) {
            let mut row = tx.row_with_identity(deletion).await?;
            for (column, state) in [(3, PendingState::Running), (4, PendingState::Leased)] {
                states.extend(row.take::<Vec<Uuid>>(column)?.into_iter().map(|id| (id, state)));
            }
            if states.len() == leases.len() {
                break;
            }
        }
        // A leased message is counted when it is claimed.
        let running = states.values().filter(|state| **state == PendingState::Running).count();
        tx.add_messages(running).await?;
        Ok(leases.iter().map(|lease| states.remove(&lease.id.as_uuid())).collect())
    }

    /// Does not wait for the disk. If the commit is lost, a relay only publishes the messages again.
    pub(crate) async fn delete_finished(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let setup = format!("{}; SET LOCAL synchronous_commit = off", self.shared.with_indexes);
        let mut tx = self.begin_with(&setup).await?;
        for deletion in self.deletions(&self.sql.settle.finish, group, leases) {
            if tx.count_changes(deletion).await? == leases.len() as u64 {
                break;
            }
        }
        tx.commit().await
    }

    /// Returns the queries to run until all messages are deleted. The last one misses only lost leases.
    fn deletions<'a>(
        &'a self,
        sql: &'a Deletion,
        group: &'a ConsumerGroup,
        leases: &'a [Lease],
    ) -> impl Iterator<Item = Query<'a>> {
        let places = self.shared.places.recall(leases);
        let by_place = places.map(|places| self.on_leases(&sql.by_place, group, leases).bind(places));
        let by_id = std::iter::once_with(|| self.on_leases(&sql.by_id, group, leases));
        by_place.into_iter().chain(by_id)
    }
}
