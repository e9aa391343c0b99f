//! Acquires, renews and undoes leases. Each operation runs in its own transaction.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, InFlight, Key, Lease, Result, duration_to_micros};

use super::PendingTable;
use super::row::attempt;
use super::sql::rows::acquired_row;
use crate::connection::values;
use crate::driver::Pool;
use crate::transaction::PostgresTx;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        let mut tx = self.db.begin_read_committed().await?;
        self.db.remember_session(&mut tx).await?;
        let acquire = self.message_query(&self.sql.leases.acquire, key);
        let leased = tx.rows(acquire.set("lease", duration_to_micros(lease))).await?;
        // Check whether the message has already been processed. This needs a separate statement with a new snapshot,
        // because the message's record may have been committed while the lease statement waited for a lock.
        let find = self.records.by_ids(key.group(), vec![key.id().as_uuid()]);
        if let Some(found) = self.records.find_durable(tx.conn(), find).await?.pop() {
            tx.rollback().await?;
            return Ok(Acquired::Duplicate(found.processed));
        }
        if let Some(mut row) = leased.into_iter().next() {
            let lease = Lease {
                id: key.id(),
                token: row.take(acquired_row::TOKEN)?,
                attempt: attempt(row.take(acquired_row::ATTEMPTS)?),
            };
            if row.take::<i64>(acquired_row::HAS_STANDBYS)? == 0 {
                tx.commit().await?;
            } else {
                Box::pin(self.confirm_or_undo(tx, key.group(), &[lease], Vec::new())).await?;
            }
            return Ok(Acquired::Leased(lease));
        }
        let remaining = tx.rows(self.message_query(&self.sql.leases.remaining, key)).await?;
        tx.rollback().await?;
        let remaining: Option<i64> = remaining.into_iter().next().map_or(Ok(None), |mut row| row.take(0))?;
        Ok(Acquired::InFlight(match remaining {
            Some(micros @ 1..) => InFlight::new().retry_after(Duration::from_micros(micros.unsigned_abs())),
            // The other consumer's lease has expired or is gone, so we can't say how long to wait. We still didn't get
            // the lease, because that consumer had locked the row to commit its work.
            _ => InFlight::new(),
        }))
    }

    pub(crate) async fn renew(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let renew = self.leases_query(&self.sql.leases.renew, group, leases);
        let renew = renew.set("lease", duration_to_micros(duration));
        let valid: HashSet<Uuid> = values(self.db.run_urgently(renew).await?)?;
        Ok(leases.iter().map(|lease| valid.contains(&lease.id.as_uuid())).collect())
    }

    /// Commits new leases and waits for the synchronous standbys. If that fails, [undoes](Self::undo_leases) the
    /// leases, because they may have been stored anyway.
    pub(super) async fn confirm_or_undo(
        &self,
        tx: PostgresTx<P>,
        group: &ConsumerGroup,
        leases: &[Lease],
        interrupted: Vec<Uuid>,
    ) -> Result<()> {
        let confirmed = tx.commit_leases().await;
        if confirmed.is_err() {
            self.undo_leases(group, leases, interrupted).await;
        }
        confirmed
    }

    /// Undoes leases that we can't return to the caller because of an error. If we let them expire instead, the
    /// messages would look as if their consumer had crashed. Those in `interrupted` already did, and must still do so.
    pub(super) async fn undo_leases(&self, group: &ConsumerGroup, leases: &[Lease], interrupted: Vec<Uuid>) {
        let setup = format!("{}; SET LOCAL synchronous_commit = local", self.db.setups.with_indexes);
        let undo = self
            .leases_query(&self.sql.leases.undo, group, leases)
            .set("interrupted", interrupted);
        if let Err(error) = self.db.run_with(&setup, undo).await {
            tracing::debug!(%group, %error, "cannot give back unused leases; they expire");
        }
    }
}
