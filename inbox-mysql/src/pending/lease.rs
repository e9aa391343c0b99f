//! Grants, renews and ends leases.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::store::Update;
use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, InFlight, Key, Lease, PendingMessage, PendingState, Result};

use super::PendingMessages;
use super::ordering::Queues;
use super::row;
use crate::claim::find_records;
use crate::connection::script::{self, get};
use crate::connection::statement_log;
use crate::error;
use crate::schema::fragments::{MAX_IN_LIST, ReadLock, for_ids, keyed};
use crate::transaction::MySqlTx;

/// Leases messages that the transaction has already locked. Returns the messages in the order of `ids`.
pub(super) async fn grant(queues: &mut Queues<'_>, ids: &[Uuid], duration: Duration) -> Result<Vec<PendingMessage>> {
    let Queues { tx, sql, group } = queues;
    let mut statements = for_ids(ids, |ids| sql.lease(group, ids, duration));
    statements.extend(ids.chunks(MAX_IN_LIST).map(|ids| sql.find_all(group, ids)));
    let mut leased = HashMap::new();
    for row in tx.script(statements).await?.rows {
        let pending = row::message(&row, group)?;
        leased.insert(pending.message.id.as_uuid(), pending);
    }
    Ok(ids.iter().filter_map(|id| leased.remove(id)).collect())
}

impl PendingMessages {
    pub(crate) async fn acquire(&self, key: &Key, duration: Duration) -> Result<Acquired> {
        let group = key.group();
        let id = key.id().as_uuid();
        self.release_unconfirmed(group).await?;
        let mut tx = self.sessions.begin_internal().await?;
        let rows = tx.rows(keyed(&self.sql.remaining, key)).await?;
        let remaining: Option<Option<i64>> = rows.first().map(|row| get(row, 0)).transpose()?;
        let is_ours = match remaining {
            // If another consumer inserts a lease concurrently, this INSERT hits a duplicate key and that consumer
            // wins.
            None => script::is_inserted(keyed(&self.sql.create_lease, key).execute(&mut *tx.conn).await)?,
            // The lease has expired. SKIP LOCKED skips the row if its holder has locked it to complete the message.
            Some(Some(..=0)) => {
                let lock = self.sql.lock_due(group, id, PendingState::Leased);
                !tx.select(lock).await?.is_empty()
            }
            Some(_) => false,
        };
        let mut queues = Queues::new(&mut tx, &self.sql, group);
        let leased = grant(&mut queues, is_ours.then_some(id).as_slice(), duration).await?;
        // A record means that the message is a duplicate. Check for one last, because another consumer may have
        // finished the message while the statements above were waiting for its locks.
        let found = find_records(&mut tx.conn, &self.claims.sql, group, &[id], ReadLock::None).await?;
        if let Some(processed) = found.records.get(&id) {
            self.claims.replicas.confirm(&mut tx.conn, found.server_id).await?;
            tx.roll_back().await?;
            return Ok(Acquired::Duplicate(*processed));
        }
        self.commit_and_track(tx, group, &leased).await?;
        Ok(match (leased.first(), remaining.flatten()) {
            (Some(leased), _) => Acquired::Leased(leased.message.lease()),
            (None, Some(micros @ 1..)) => {
                Acquired::InFlight(InFlight::new().retry_after(Duration::from_micros(micros.unsigned_abs())))
            }
            // Another consumer has the message, and we do not know for how long. For example, its lease has expired,
            // but it is already committing.
            (None, _) => Acquired::InFlight(InFlight::new()),
        })
    }

    pub(crate) async fn settle(
        &self,
        tx: &mut MySqlTx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        // A lease's row is `running` if the message came from the store, and `leased` if the broker still has the
        // message. We must return which, but MySQL has no `RETURNING`. So try the write for `running` first, and for
        // `leased` if that changed nothing.
        let error = tx.markers.is_some().then(error::committed_while_running);
        let as_running = |lease| match &error {
            Some(error) => self.sql.settle_as_dead(group, lease, error),
            None => self.sql.settle(group, lease, PendingState::Running),
        };
        let mut statements: Vec<String> = leases.iter().map(as_running).collect();
        // Do this a round trip before `set_time` locks the records, so that a concurrent enqueue either sees that the
        // message is running, or gets the record's lock first.
        statements.extend(tx.session.announce_running(group, leases)?);
        let running = tx.script(statements).await?.changed;
        let mut statements = Vec::with_capacity(leases.len());
        let mut settled = Vec::new();
        for (lease, changed) in leases.iter().zip(&running) {
            if *changed > 0 {
                // The record was written when the message was stored as pending. Update its timestamp to the processing
                // time.
                statements.push(self.claims.sql.set_time(group, lease.id.as_uuid()));
                settled.push(*lease);
            } else {
                statements.push(self.sql.settle(group, lease, PendingState::Leased));
            }
        }
        let others = tx.script(statements).await?.changed;
        if let Some(markers) = &mut tx.markers {
            markers.add_dead_letters(group, &settled);
        }
        tx.add_witness(group, &[], settled.len()).await?;
        tx.track_written(group, settled.iter().map(|lease| lease.id.as_uuid()));
        let states = running.into_iter().zip(others).map(|changed| match changed {
            (0, 0) => None,
            (0, _) => Some(PendingState::Leased),
            _ => Some(PendingState::Running),
        });
        Ok(states.collect())
    }

    pub(crate) async fn renew(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let mut tx = self.sessions.begin_urgently().await?;
        let locks = leases.iter().map(|lease| self.sql.lock_lease(group, lease)).collect();
        let mut valid: HashSet<Uuid> = tx.script(locks).await?.ids()?;
        let mut statements = Vec::with_capacity(leases.len());
        for lease in leases {
            statements.push(if valid.contains(&lease.id.as_uuid()) {
                self.sql.renew(group, lease, duration)
            } else {
                // We could not lock the row, so either the lease is gone, or an open transaction has locked the row to
                // complete the message. In the second case the lease is still valid, and a plain read finds it.
                self.sql.find_lease(group, lease)
            });
        }
        valid.extend(tx.script(statements).await?.ids::<Vec<_>>()?);
        tx.commit().await?;
        Ok(leases.iter().map(|lease| valid.contains(&lease.id.as_uuid())).collect())
    }

    /// Sends one statement per update, because an `IN` list could block on another handler's row. They share a round trip
    /// up to [`script::REQUEST_SIZE`].
    pub(crate) async fn update(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let mut tx = self.sessions.begin_internal().await?;
        let statements = updates.iter().map(|update| self.sql.update(group, update)).collect();
        // An error can quote a payload.
        let changed = statement_log::hidden(tx.script(statements)).await?.changed;
        tx.commit().await?;
        Ok(changed.into_iter().map(|rows| rows > 0).collect())
    }

    /// Returns whether a consumer is processing the pending message, in which case modifying its row would block on
    /// that consumer's transaction.
    pub(crate) async fn is_leased(&self, key: &Key) -> Result<bool> {
        let leased = self.sessions.read(keyed(&self.sql.find_any_lease, key)).await?;
        Ok(!leased.is_empty())
    }
}
