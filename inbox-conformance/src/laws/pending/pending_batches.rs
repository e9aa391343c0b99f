//! Tests that batch methods, such as `park_batch` and `renew_batch`, behave like one call per message.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Leased, Running, Waiting};
use inbox_core::{Headers, Lease};

use super::settle::REDATING_AGE;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("pending_batches").await?;
    empty(cx, &consumer).await?;
    park(cx, &consumer).await?;
    settle(cx, &consumer.of_group("settle")).await?;
    finish(cx, &consumer.of_group("finish")).await?;
    renew_and_release(cx, &consumer.of_group("renew")).await
}

async fn empty(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "empty batches",
        "the statement is invalid for an empty batch; return early instead",
    );
    consumer.renew_batch(&[], &[]).await?;
    consumer.release_batch(&[], &[]).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle_batch(&mut tx, &[], &[]).await?;
    cx.step("parked an empty batch");
    let parked = consumer.pending()?.park_batch(&mut tx, &[]).await?;
    expect(parked.is_empty(), "no results", parked.len())?;
    consumer.rollback(tx).await
}

async fn park(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a batch with a due message, one leased to another consumer, one due later, and a dead letter",
        "`park_batch` mixes up its messages, ignores a lease, or writes outside the transaction",
    );
    let [mut due, leased, later, dead] =
        [Waiting, Waiting, Waiting, Dead].map(|state| consumer.message(cx.new_id(), state));
    due.message.payload = vec![0, 0xff, b'\'', b'\\'];
    due.message.headers = Headers::from_iter([("name", "\"value\"")]);
    due.message.attempt = 2;
    due.error = "it's {broken}, NULL".into();
    consumer.lease(leased.message.id, LONG).await?;
    let batch = [
        (&due, Duration::ZERO),
        (&leased, HOUR),
        (&later, HOUR),
        (&dead, Duration::ZERO),
    ];
    let mut tx = consumer.begin().await?;
    consumer.park_batch(&mut tx, &batch, &[true, false, true, true]).await?;
    consumer.rollback(tx).await?;
    consumer.expect_not_pending(due.message.id).await?;
    consumer.expect_pending(leased.message.id, Leased, 1).await?;

    let mut tx = consumer.begin().await?;
    consumer
        .park_batch(&mut tx, &[batch[0], batch[2], batch[3]], &[true; 3])
        .await?;
    consumer.commit(tx).await?;
    for parked in [&due, &later, &dead] {
        let found = consumer
            .expect_pending(parked.message.id, parked.state, parked.message.attempt)
            .await?;
        let [expected, got] =
            [parked, &found].map(|pending| (&pending.message.payload, &pending.message.headers, &pending.error));
        expect(got == expected, format!("{expected:?}"), format!("{got:?}"))?;
    }
    consumer.take_only(due.message.id, LONG).await.map(drop)
}

/// Returns leases on three running messages. The first lease is invalid: it expired, and its message was dequeued
/// again. The other two last for `duration`.
async fn three_leases(consumer: &Consumer, duration: Duration) -> Check<Vec<Lease>> {
    let ids = [(); 3].map(|()| consumer.cx.new_id());
    let messages = ids.map(|id| consumer.message(id, Waiting));
    consumer.park(&messages[..1], Duration::ZERO).await?;
    let mut leases = consumer.take_these(&ids[..1], EXPIRED).await?;
    consumer.take_only(ids[0], LONG).await?;
    consumer.park(&messages[1..], Duration::ZERO).await?;
    leases.extend(consumer.take_these(&ids[1..], duration).await?);
    Ok(leases)
}

async fn settle(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a batch with a lost lease, two running messages, and a leased message that is still at the broker",
        "`settle_batch` returns its results out of order, does not compare each token, or writes outside the \
         transaction",
    );
    let mut leases = three_leases(consumer, LONG).await?;
    leases.push(consumer.lease(cx.new_id(), LONG).await?);
    let expected = [None, Some(Running), Some(Running), Some(Leased)];
    let mut tx = consumer.begin().await?;
    consumer.settle_batch(&mut tx, &leases, &expected).await?;
    consumer.rollback(tx).await?;

    let must_redate = consumer.try_age_data(REDATING_AGE).await?;
    let parked_at = consumer
        .find(leases[1].id)
        .await?
        .and_then(|record| record.processed_at);
    let mut tx = consumer.begin().await?;
    consumer.settle_batch(&mut tx, &leases, &expected).await?;
    let renewed = consumer.renew_batch(&leases[1..3], &[true; 2]).await;
    renewed.because("`renew_batch` does not find messages that an open transaction has settled")?;
    consumer.commit(tx).await?;
    consumer.expect_pending(leases[0].id, Running, 0).await?;
    for lease in &leases[1..] {
        consumer.expect_not_pending(lease.id).await?;
    }
    let at = consumer
        .find(leases[1].id)
        .await?
        .and_then(|record| record.processed_at);
    expect(
        at > parked_at || !must_redate,
        format!("a record with a timestamp later than {parked_at:?}"),
        format!("{at:?}"),
    )
    .because("`settle_batch` does not update the records' timestamps")
}

async fn finish(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "`finish_batch` on a batch in which one lease is lost",
        "`finish_batch` ignores a token, or does not commit",
    );
    let leases = three_leases(consumer, LONG).await?;
    cx.step("called `finish_batch` for three messages");
    consumer.store.finish_batch(&consumer.group, &leases).await?;
    consumer.expect_pending(leases[0].id, Running, 0).await?;
    consumer.expect_not_pending(leases[1].id).await?;
    consumer.expect_not_pending(leases[2].id).await
}

async fn renew_and_release(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a batch with one lost lease and two expired leases",
        "a batch method returns its results out of order, ignores a token, or does not update every lease",
    );
    let leases = three_leases(consumer, EXPIRED).await?;
    consumer.of_group("other").renew_batch(&leases, &[false; 3]).await?;
    consumer.renew_batch(&leases, &[false, true, true]).await?;
    consumer.take_these(&[], LONG).await?;
    consumer.release_batch(&leases, &[false, true, true]).await?;
    consumer.expect_pending(leases[0].id, Running, 0).await?;
    for lease in &leases[1..] {
        consumer.change(Change::Renew(*lease), false).await?;
        consumer.expect_pending(lease.id, Waiting, 0).await?;
    }
    consumer.take_these(&[leases[1].id, leases[2].id], LONG).await.map(drop)
}
