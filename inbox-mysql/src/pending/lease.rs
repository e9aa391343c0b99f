//! Grants, renews and ends leases.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, InFlight, Key, Lease, PendingMessage, PendingState, Result, Transactions};

use crate::claim::find_records;
use crate::script::get;
use crate::sql::{LIST_SIZE, ReadLock, Statements, for_ids, keyed};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;
use crate::{error, row};

/// Counts an attempt of messages that `tx` has locked, leases them, and returns them in the same order.
pub(super) async fn grant(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    ids: &[Uuid],
    duration: Duration,
) -> Result<Vec<PendingMessage>> {
    let mut statements = for_ids(ids, |ids| sql.pending.lease(group, ids, duration));
    statements.extend(ids.chunks(LIST_SIZE).map(|ids| sql.pending.find_all(group, ids)));
    let mut leased = HashMap::new();
    for row in tx.script(statements).await?.rows {
        let pending = row::message(&row, group)?;
        leased.insert(pending.message.id.as_uuid(), pending);
    }
    Ok(ids.iter().filter_map(|id| leased.remove(id)).collect())
}

pub(super) async fn acquire(store: &MySqlInbox, key: &Key, duration: Duration) -> Result<Acquired> {
    let sql = &store.sql;
    let (group, id) = (key.group(), key.id().as_uuid());
    let mut tx = store.begin_own().await?;
    let rows = tx.rows(keyed(&sql.pending.remaining, key)).await?;
    let remaining: Option<Option<i64>> = rows.first().map(|row| get(row, 0)).transpose()?;
    let is_ours = match remaining {
        // If another consumer inserts its lease at the same time, this inserts nothing.
        None => tx.insert(keyed(&sql.pending.create_lease, key)).await?,
        // Skips the row if an open transaction has locked it to settle the message.
        Some(Some(..=0)) => {
            let lock = sql.pending.lock_due(group, id, PendingState::Leased);
            !tx.script(vec![lock]).await?.rows.is_empty()
        }
        Some(_) => false,
    };
    let leased = grant(&mut tx, sql, group, is_ours.then_some(id).as_slice(), duration).await?;
    // Look for a record only now, to see one that was committed while the first statements waited.
    let found = find_records(&mut tx.conn, &store.sql.records, group, &[id], ReadLock::None).await?;
    if let Some(processed) = found.records.get(&id) {
        store.replicas.confirm(&mut tx.conn, found.primary).await?;
        store.rollback(tx).await?;
        return Ok(Acquired::Duplicate(*processed));
    }
    store.commit(tx).await?;
    Ok(match (leased.first(), remaining.flatten()) {
        (Some(leased), _) => Acquired::Leased(leased.message.lease()),
        (None, Some(micros @ 1..)) => {
            Acquired::InFlight(InFlight::new().retry_after(Duration::from_micros(micros.unsigned_abs())))
        }
        // The lease has ended, but its holder is committing.
        (None, _) => Acquired::InFlight(InFlight::new()),
    })
}

pub(super) async fn settle(
    tx: &mut MySqlTx,
    sql: &Statements,
    group: &ConsumerGroup,
    leases: &[Lease],
) -> Result<Vec<Option<PendingState>>> {
    // A statement cannot return the state, so try one state after the other.
    let error = tx.traces.is_some().then(error::committed_while_running);
    let as_running = |lease| match &error {
        Some(error) => sql.pending.settle_as_dead(group, lease, error),
        None => sql.pending.settle(group, lease, PendingState::Running),
    };
    let running = tx.script(leases.iter().map(as_running).collect()).await?.changed;
    let mut statements = Vec::with_capacity(leases.len());
    let mut settled = Vec::new();
    for (lease, changed) in leases.iter().zip(&running) {
        if *changed > 0 {
            // The message has a record since it was parked.
            statements.push(sql.records.set_time(group, lease.id.as_uuid()));
            settled.push(*lease);
        } else {
            statements.push(sql.pending.settle(group, lease, PendingState::Leased));
        }
    }
    let others = tx.script(statements).await?.changed;
    if let Some(traces) = &mut tx.traces {
        traces.add_dead_letters(group, &settled);
    }
    tx.add_witness(group, &[], settled.len()).await?;
    tx.remember(group, settled.iter().map(|lease| lease.id.as_uuid()));
    let states = running.into_iter().zip(others).map(|changed| match changed {
        (0, 0) => None,
        (0, _) => Some(PendingState::Leased),
        _ => Some(PendingState::Running),
    });
    Ok(states.collect())
}

pub(super) async fn renew(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    leases: &[Lease],
    duration: Duration,
) -> Result<Vec<bool>> {
    let sql = &store.sql.pending;
    let mut tx = MySqlTx::open_urgently(&store.sessions).await?;
    let locks = leases.iter().map(|lease| sql.lock_lease(group, lease)).collect();
    let mut valid: HashSet<Uuid> = tx.script(locks).await?.ids()?;
    let mut statements = Vec::with_capacity(leases.len());
    for lease in leases {
        statements.push(if valid.contains(&lease.id.as_uuid()) {
            sql.renew(group, lease, duration)
        } else {
            // If an open transaction has settled the message, its row is locked but still visible: the lease is valid.
            sql.find_lease(group, lease)
        });
    }
    valid.extend(tx.script(statements).await?.ids::<Vec<_>>()?);
    store.commit(tx).await?;
    Ok(leases.iter().map(|lease| valid.contains(&lease.id.as_uuid())).collect())
}

/// Ends leases without counting their attempts. A `reason` becomes the error of their messages.
pub(super) async fn release(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    leases: &[Lease],
    reason: Option<&str>,
    delay: Duration,
) -> Result<Vec<bool>> {
    let mut tx = store.begin_own().await?;
    let release = |lease| store.sql.pending.release(group, lease, reason, delay);
    let changed = tx.script(leases.iter().map(release).collect()).await?.changed;
    store.commit(tx).await?;
    Ok(changed.into_iter().map(|rows| rows > 0).collect())
}
