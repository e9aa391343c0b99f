//! Tests that calls such as lease renewals and dequeues do not block while a message handler has a transaction open.
//! `KeyValueInbox` may block only if the database forces it to, for example by allowing a single writer.

use std::time::{Duration, Instant};

use inbox_core::PendingState::{Leased, Running};
use inbox_core::{Acquired, Purge};
use inbox_key_value::KeyValue;

use super::rules;
use super::support::{ENGINE_BUG, SHORT, Store, open, running};
use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks, expect};
use crate::laws::pending::retention::purge;
use crate::pending::{Change, HOUR, LONG};

/// A copy of the timeout in `inbox-key-value` after which a lease renewal stops waiting to begin a transaction. The
/// renewal then assumes that a running handler holds the database's only write lock.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn check(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    acquire(cx, consumer).await?;
    renewal_of_settled(cx, consumer).await?;
    renewal_outlasts_rollback(cx, consumer).await?;
    if store.database().is_embedded() {
        cx.case(
            "a lease renewal in an embedded database while another handler is running",
            ENGINE_BUG,
        );
        let lease = running(consumer, LONG).await?;
        let tx = consumer.begin().await?;
        consumer.change(Change::Renew(lease), true).await?;
        consumer.rollback(tx).await?;
    }
    if detects_locks(cx, store).await? {
        locked_message(cx, &consumer.of_group("locked")).await?;
    }
    Ok(())
}

async fn acquire(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a message that a second consumer acquires while the first one's handler is running",
        ENGINE_BUG,
    );
    let lease = consumer.lease(cx.new_id(), LONG).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(Leased)).await?;
    let acquired = consumer.acquire(lease.id, LONG).await?;
    let has_retry_after = matches!(acquired, Acquired::InFlight(held) if held.retry_after > Some(HOUR));
    expect(
        has_retry_after,
        "InFlight, with the remaining lease time",
        format!("{acquired:?}"),
    )?;
    consumer.commit(tx).await
}

async fn renewal_of_settled(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "lease renewals during a transaction that settles two messages, and during the next transaction",
        ENGINE_BUG,
    );
    let leases = [running(consumer, LONG).await?, running(consumer, LONG).await?];
    let mut tx = consumer.begin().await?;
    for lease in leases {
        consumer.settle(&mut tx, lease, Some(Running)).await?;
    }
    consumer.change(Change::Renew(leases[0]), true).await?;
    consumer.commit(tx).await?;

    let tx = consumer.begin().await?;
    let other = consumer.clone();
    let mut renewal = Tasks::start([async move { other.change(Change::Renew(leases[0]), false).await }]);
    renewal.within(BEGIN_TIMEOUT + 5 * cx.head_start()).await?;
    consumer.rollback(tx).await?;
    renewal.join().await.map(drop)
}

async fn renewal_outlasts_rollback(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a lease that is renewed during a transaction that then rolls back",
        ENGINE_BUG,
    );
    let lease = running(consumer, SHORT).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(Running)).await?;
    let start = Instant::now();
    consumer.change(Change::Renew(lease), true).await?;
    let got_transaction = start.elapsed() < BEGIN_TIMEOUT;
    consumer.rollback(tx).await?;
    if got_transaction {
        consumer.try_advance_clock(2 * SHORT).await?;
        consumer.take_these(&[], LONG).await?;
    }
    consumer.settle_all(&[lease]).await
}

/// Returns whether the database's `try_lock` detects a lock held by another transaction.
async fn detects_locks(cx: &Context, store: &Store) -> Check<bool> {
    let other = open(cx).await?;
    let key = rules::key(&[6]);
    let one = store.database();
    let other = other.database();
    rules::store_all(one, &[(key.clone(), vec![0])]).await?;
    let mut tx = one.begin().await?;
    one.lock(&mut tx, &key).await?;
    let attempt = async { other.try_lock(&mut other.begin().await?, &key).await };
    let is_free = tokio::time::timeout(5 * cx.head_start(), attempt).await;
    one.rollback(tx).await?;
    Ok(matches!(is_free, Ok(Ok(false))))
}

async fn locked_message(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a dequeue and a purge while a handler is still running after its lease expired",
        ENGINE_BUG,
    );
    let lease = running(consumer, SHORT).await?;
    consumer.try_advance_clock(2 * SHORT).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(Running)).await?;
    running(consumer, LONG).await?;
    purge(consumer, Purge::everything()).await?;
    consumer.commit(tx).await
}
