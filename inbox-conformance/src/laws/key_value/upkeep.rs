//! Tests that purges in `KeyValueInbox` leave no entries behind, and that its listings and counts are correct.

use std::time::Duration;

use inbox_core::PendingState::{Discarded, Running, Waiting};
use inbox_core::{Lease, Purge};
use inbox_key_value::{KeyValue, Scan};

use super::support::{ENGINE_BUG, SHORT, Store, running};
use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::key_value::SUITE_KEY_PREFIX;
use crate::laws::pending::retention::purge;
use crate::pending::{Change, EXPIRED, LONG, expect_same, ids_of};

pub(super) async fn check(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    nothing_is_left(cx, store, &consumer.of_group("left")).await?;
    later_renewal(cx, &consumer.of_group("renewed")).await?;
    two_groups(cx, [&consumer.of_group("one"), &consumer.of_group("other")]).await?;
    changed_while_listed(cx, store, &consumer.of_group("listed")).await?;
    match cx.scale(0, 300) {
        0 => Ok(()),
        thousands => estimate(cx, &consumer.of_group("many"), thousands).await,
    }
}

async fn renew(consumer: &Consumer, lease: Lease, duration: Duration) -> Check {
    consumer.cx.step(format!("renewed a lease for {duration:?}"));
    let pending = consumer.pending()?;
    let leases = [lease];
    let renewed = consumer
        .cx
        .retry(|| pending.renew_batch(&consumer.group, &leases, duration))
        .await?;
    expect(renewed == [true], "[true]", format!("{renewed:?}"))
}

async fn nothing_is_left(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case(
        "a message with an ordering key that is renewed, finished and purged",
        ENGINE_BUG,
    );
    let entries = || {
        store
            .database()
            .scan(Scan::new(vec![0]..vec![SUITE_KEY_PREFIX], 10_000))
    };
    let before = entries().await?.len();
    let messages = consumer.messages(&[Some("key")]);
    consumer.park(&messages, Duration::ZERO).await?;
    let lease = consumer.take_only(messages[0].message.id, EXPIRED).await?;
    renew(consumer, lease, SHORT).await?;
    consumer.settle_all(&[lease]).await?;
    consumer.try_advance_clock(2 * SHORT).await?;
    consumer.take_these(&[], LONG).await?;
    purge(consumer, Purge::everything()).await?;
    let after = entries().await?.len();
    expect(
        after == before,
        format!("{before} database entries, as before the message existed"),
        after,
    )
}

async fn later_renewal(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a purge after a lease's first renewal has expired, but before its second has",
        ENGINE_BUG,
    );
    let lease = running(consumer, EXPIRED).await?;
    renew(consumer, lease, EXPIRED).await?;
    renew(consumer, lease, LONG).await?;
    consumer.try_advance_clock(SHORT).await?;
    purge(consumer, Purge::everything()).await?;
    consumer.take_these(&[], LONG).await.map(drop)
}

async fn two_groups(cx: &Context, consumers: [&Consumer; 2]) -> Check {
    cx.case(
        "a transaction that settles messages of two groups, which must refresh the timestamps of both records",
        ENGINE_BUG,
    );
    let leases = [running(consumers[0], LONG).await?, running(consumers[1], LONG).await?];
    consumers[0].try_advance_clock(2 * SHORT).await?;
    let mut tx = consumers[0].begin().await?;
    for (consumer, lease) in consumers.into_iter().zip(leases) {
        consumer.settle(&mut tx, lease, Some(Running)).await?;
    }
    consumers[0].commit(tx).await?;
    for (consumer, lease) in consumers.into_iter().zip(leases) {
        purge(consumer, Purge::older_than(SHORT)).await?;
        consumer.expect_records(&[lease.id], 1).await?;
    }
    Ok(())
}

async fn changed_while_listed(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case(
        "a waiting message that is discarded while the waiting messages are being listed",
        ENGINE_BUG,
    );
    let id = cx.new_id();
    let operator = consumer.clone();
    consumer.park(&[consumer.message(id, Waiting)], LONG).await?;
    store.database().controls().after_next_scan = Some(Box::pin(async move {
        let _ = operator.change(Change::Discard(id), true).await;
    }));
    let listed = consumer
        .pending()?
        .list_pending(&consumer.group, Some(Waiting), None, 10)
        .await?;
    consumer.expect_pending(id, Discarded, 0).await?;
    expect_same(&ids_of(&listed), &[])
}

async fn estimate(cx: &Context, consumer: &Consumer, thousands: usize) -> Check {
    for _ in 0..thousands {
        cx.case(
            "more records than the store counts exactly, created at a steady rate",
            ENGINE_BUG,
        );
        for batch in cx.batches(&cx.new_ids(1_000)) {
            let mut tx = consumer.begin().await?;
            consumer.claim_batch(&mut tx, batch).await?;
            consumer.commit(tx).await?;
        }
        consumer.try_advance_clock(Duration::from_secs(10)).await?;
    }
    let counts = consumer.store.count_records(&consumer.group).await?;
    let total = thousands as u64 * 1_000;
    expect(
        counts.is_estimate && counts.total.abs_diff(total) < total / 5 && !counts.per_minute.contains(&0),
        format!("an estimate of about {total} records, and a count for each minute"),
        format!("{counts:?}"),
    )
}
