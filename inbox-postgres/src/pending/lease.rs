//! Acquires, renews and ends leases. Each operation runs in its own transaction.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, InFlight, Key, Lease, PendingState, Result, duration_to_micros};

use super::PendingTable;
use super::row::{attempt, text};
use super::sql::signatures::acquired_row;
use crate::connection::{ticks, time, values};
use crate::driver::{Pool, Row};
use crate::transaction::PostgresTx;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        let mut tx = self.db.begin_read_committed().await?;
        self.db.remember_session(&mut tx).await?;
        let acquire = self.message_query(&self.sql.messages.acquire, key);
        let leased = tx.rows(acquire.bind(duration_to_micros(lease))).await?;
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
                Box::pin(self.confirm_or_undo(tx, key.group(), &[lease])).await?;
            }
            return Ok(Acquired::Leased(lease));
        }
        let remaining = tx.rows(self.message_query(&self.sql.messages.remaining, key)).await?;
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
        let renew = self.leases_query(&self.sql.messages.renew, group, leases);
        let renew = renew.bind(duration_to_micros(duration));
        were_returned(leases, self.db.run_urgently(renew).await?)
    }

    pub(crate) async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let fail = self.message_query(&self.sql.messages.fail, key).bind(token);
        self.change(fail.bind(text(error)).bind(retry_after.map(duration_to_micros)))
            .await
    }

    pub(crate) async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        let block = self.message_query(&self.sql.messages.block, key).bind(token);
        let block = block.bind(text(error)).bind(None::<i64>);
        self.change(block.bind(text(PendingState::Waiting.as_str()))).await
    }

    pub(crate) async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        let query = self.group_query(&self.sql.bring_forward, group).bind(text(reason));
        let query = query.bind(ticks(from)).bind(i64::from(limit));
        let rows = self.db.run_with(&self.db.setups.with_indexes, query).await?;
        let due = |mut row: Row| time(&mut row, 0).transpose();
        rows.into_iter().filter_map(due).collect()
    }

    /// Commits new leases and waits for the synchronous standbys. If that fails, releases the leases, because they may
    /// have been stored anyway.
    pub(super) async fn confirm_or_undo(
        &self,
        tx: PostgresTx<P>,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<()> {
        let confirmed = tx.commit_leases().await;
        if confirmed.is_err() {
            self.undo_leases(group, leases).await;
        }
        confirmed
    }

    /// Releases leases that we can't return to the caller because of an error. If we let them expire instead, each
    /// message would use up one of its attempts without having run.
    pub(super) async fn undo_leases(&self, group: &ConsumerGroup, leases: &[Lease]) {
        let setup = format!("{}; SET LOCAL synchronous_commit = local", self.db.setups.with_indexes);
        let release = self.leases_query(&self.sql.messages.release, group, leases);
        let at_once = release.bind(None::<String>).bind(0);
        if let Err(error) = self.db.run_with(&setup, at_once).await {
            tracing::debug!(%group, %error, "cannot give back unused leases; they expire");
        }
    }

    /// Releases leases without counting their attempts. If `reason` is `None`, each message keeps its stored error.
    pub(crate) async fn release(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let release = self.leases_query(&self.sql.messages.release, group, leases);
        let release = release.bind(reason.map(text)).bind(duration_to_micros(delay));
        were_returned(leases, self.db.run_with(&self.db.setups.with_indexes, release).await?)
    }
}

/// Returns, for each lease, whether its id appears in `rows`.
fn were_returned(leases: &[Lease], rows: Vec<Row>) -> Result<Vec<bool>> {
    let ids: HashSet<Uuid> = values(rows)?;
    Ok(leases.iter().map(|lease| ids.contains(&lease.id.as_uuid())).collect())
}
