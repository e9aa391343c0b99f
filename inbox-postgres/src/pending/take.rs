//! Leases due messages. The module `sql::take` explains how they are found.

use inbox_core::{ConsumerGroup, Lease, Pending, PendingMessage, Result, Take, Transactions, duration_to_micros};

use super::row::{read, state};
use crate::backlog::Sweep;
use crate::connection::one;
use crate::driver::Pool;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

impl<P: Pool> PostgresInbox<P> {
    pub(super) async fn take_due(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        let mut busy = Vec::new();
        loop {
            let mut taken = self.commit_leases(group, take, &busy).await?;
            if taken.is_empty() {
                return Ok(taken);
            }
            let keys = self.give_way(group, &taken).await;
            if keys.is_err() {
                // The leases are committed. If they expired, each message would lose an attempt.
                let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
                let _ = self.release_batch(group, &leases).await;
            }
            busy.extend(keys?);
            taken.retain(|pending| pending.ordering_key.as_ref().is_none_or(|key| !busy.contains(key)));
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
    }

    /// Gives back the messages of keys that another consumer has, and returns these keys.
    ///
    /// A late commit or a retry can put a message in front of one that is being taken. Both consumers look only after
    /// they have committed their leases, so at least one of them sees the other.
    async fn give_way(&self, group: &ConsumerGroup, taken: &[PendingMessage]) -> Result<Vec<String>> {
        let (leases, keys): (Vec<Lease>, Vec<String>) = taken
            .iter()
            .filter_map(|pending| Some((pending.message.lease(), pending.ordering_key.clone()?)))
            .unzip();
        if keys.is_empty() {
            return Ok(keys);
        }
        let query = self.on_leases(&self.sql.take.give_way, group, &leases);
        let busy = self
            .run_urgently(query.bind(keys).bind(taken[0].state.as_str()))
            .await?;
        busy.into_iter().map(|mut row| row.take(0)).collect()
    }

    async fn commit_leases(&self, group: &ConsumerGroup, take: Take, busy: &[String]) -> Result<Vec<PendingMessage>> {
        let mut tx = self.begin_with(&self.shared.with_indexes).await?;
        self.remember_session(&mut tx).await?;
        let mut taken = self.lease_due(&mut tx, group, take, busy).await?;
        let sweep = self.shared.backlog.sweep(group);
        if taken.is_empty() || sweep.is_overdue() {
            let has_repaired = self.sweep(&mut tx, group, &sweep).await?;
            if has_repaired && taken.is_empty() {
                taken = self.lease_due(&mut tx, group, take, busy).await?;
            }
        }
        self.commit(tx).await?;
        Ok(taken)
    }

    async fn lease_due(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        take: Take,
        busy: &[String],
    ) -> Result<Vec<PendingMessage>> {
        let query = self
            .on_pending(&self.sql.take.take, group)
            .bind(i64::from(take.limit))
            .bind(i64::from(take.per_key.min(take.limit).max(1)))
            .bind(duration_to_micros(take.lease))
            .bind(busy.to_vec());
        let mut taken = Vec::new();
        for mut row in tx.rows(query).await? {
            let previous_state = state(&mut row, 14)?;
            let mut message = read(row, group)?;
            message.state = previous_state;
            taken.push(message);
        }
        Ok(taken)
    }

    /// Returns whether a message was wrongly marked as being behind another one.
    async fn sweep(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, sweep: &Sweep) -> Result<bool> {
        let query = self
            .on_pending(&self.sql.take.sweep, group)
            .bind(&*sweep.next_key)
            .bind(sweep.keys());
        let mut row = one(tx.rows(query).await?)?;
        let next_key: Option<String> = row.take(0)?;
        self.shared.backlog.swept(group, next_key.unwrap_or_default());
        self.shared.backlog.set_size(row.take(2)?);
        Ok(row.take::<i64>(1)? > 0)
    }
}
