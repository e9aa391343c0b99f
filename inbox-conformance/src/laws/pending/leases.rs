//! Tests `acquire`, which leases a message by its id while the message itself stays at the broker. Only one consumer
//! may hold the lease at a time. Once the message is recorded as processed, nobody can acquire it.

use inbox_core::{Acquired, Lease, MessageId, PendingState, Update};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("leases").await?;
    let other = cx.consumer("leases").await?;
    concurrently(cx, &one, &other).await?;
    ended(cx, &one, &other).await?;
    finished(cx, &one, &other).await
}

async fn concurrently(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "6 consumers that acquire a message at the same time",
        "`acquire` checks for a lease and then writes one, without a lock",
    );
    for _ in 0..cx.scale(5, 100) {
        let id = cx.new_id();
        let consumers = [one, other].into_iter().cycle().take(6).cloned();
        let acquired = consumers.map(|consumer| async move { consumer.acquire(id, LONG).await });
        let acquired = Tasks::start(acquired).join().await?;
        let leased = acquired
            .iter()
            .filter(|acquired| matches!(acquired, Acquired::Leased(_)))
            .count();
        expect(
            leased == 1,
            "one consumer to get the lease, and the others to get InFlight",
            format!("{leased} leases"),
        )?;
    }
    one.take_these(&[], LONG)
        .await
        .because("`take_batch` returns a leased message, although its payload is still at the broker")
        .map(drop)
}

async fn ended(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, whose lease ends in different ways"),
        "other consumers cannot take over an expired lease, a lost lease stays valid, or attempts are not counted",
    );
    let first = one.lease(id, EXPIRED).await?;
    one.change(Change::Renew(first), true)
        .await
        .because("`renew_batch` rejects an expired lease although no other consumer has taken it over")?;
    expect_in_flight(other, id).await?;
    one.change(Change::Fail(first, Some(HOUR)), true).await?;
    expect_in_flight(other, id)
        .await
        .because("`acquire` leases a failed message before its next attempt is due")?;

    let id = cx.new_id();
    let lost = one.lease(id, EXPIRED).await?;
    let second = other.lease(id, LONG).await?;
    expect_next(lost, second, 2)?;
    one.expect_lost(lost).await?;
    other
        .update_batch(&[Update::release(second).attempts(1)], &[true])
        .await?;
    other.expect_lost(second).await?;
    let again = one.lease(id, LONG).await?;
    expect_next(second, again, 2)?;
    one.change(Change::Release(again), true).await?;
    one.expect_lost(again).await?;
    let third = one.lease(id, LONG).await?;
    expect_next(again, third, 3)?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, third, Some(PendingState::Leased)).await?;
    one.commit(tx).await?;
    let first = one.lease(id, LONG).await?;
    expect_next(third, first, 1)
        .because("fencing tokens restart after the row is deleted, so an old token can become valid again")
}

fn expect_next(last: Lease, next: Lease, attempt: u32) -> Check {
    expect(
        next.token > last.token && next.attempt == attempt,
        format!("attempt {attempt} with a token greater than {}", last.token),
        format!("{next:?}"),
    )
}

async fn expect_in_flight(consumer: &Consumer, id: MessageId) -> Check {
    consumer.cx.step(format!("another consumer acquired message {id}"));
    let acquired = consumer.acquire(id, LONG).await?;
    expect(
        matches!(acquired, Acquired::InFlight(_)),
        "InFlight",
        format!("{acquired:?}"),
    )
}

async fn finished(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, which another consumer acquires while its holder commits"),
        "`acquire` checks for a record before it writes the lease, or in the same snapshot, so the message is \
         processed twice",
    );
    let lease = one.lease(id, LONG).await?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, lease, Some(PendingState::Leased)).await?;
    one.claim_new(&mut tx, id).await?;
    one.write_effect(&mut tx, id).await?;
    cx.step("another consumer acquired the message");
    let acquiring = {
        let other = other.clone();
        async move { other.acquire(id, LONG).await }
    };
    let mut others = Tasks::start([acquiring]);
    let mut acquired = others.within(cx.head_start()).await?;
    one.commit(tx).await?;
    acquired.extend(others.join().await?);
    expect(
        !matches!(acquired[..], [Acquired::Leased(_)]),
        "Duplicate or InFlight",
        format!("{acquired:?}"),
    )?;
    cx.step("another consumer acquired the message after the commit");
    let acquired = other.acquire(id, LONG).await?;
    expect(
        matches!(acquired, Acquired::Duplicate(_)),
        "Duplicate",
        format!("{acquired:?}"),
    )?;
    other
        .expect_not_pending(id)
        .await
        .because("`acquire` leaves a lease on a message that already has a record")?;
    one.change(Change::Renew(lease), false).await
}
