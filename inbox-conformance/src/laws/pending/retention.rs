//! Tests that neither a purge nor `forget` deletes the deduplication record of a message that is still queued or
//! dead-lettered. Otherwise, a redelivery would be processed too. The record of a discarded message may be deleted.

use std::time::Duration;

use inbox_core::{PendingState, Purge};

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("retention").await?;
    pending(cx, &consumer).await?;
    if cx.fixture().cannot(Law::Purge).is_some() {
        return Ok(());
    }
    discarded_later(cx, &consumer.of_group("discarded_later")).await
}

async fn pending(cx: &Context, consumer: &Consumer) -> Check {
    let [waiting, running, dead, discarded, done, leased] = [(); 6].map(|()| cx.new_id());
    cx.case(
        "pending messages and a processed one, during a purge",
        "`purge` or `forget` deletes the record of a pending message, so a redelivery counts as new and is processed \
         again",
    );
    consumer
        .park(&[consumer.message(running, PendingState::Waiting)], Duration::ZERO)
        .await?;
    consumer.take_only(running, LONG).await?;
    let parked = [
        (waiting, PendingState::Waiting),
        (dead, PendingState::Dead),
        (discarded, PendingState::Dead),
    ];
    consumer
        .park(&parked.map(|(id, state)| consumer.message(id, state)), HOUR)
        .await?;
    consumer.change(Change::Discard(discarded), true).await?;
    consumer.process_all(&[done]).await?;
    consumer.lease(leased, EXPIRED).await?;
    // Let the clock tick past the records' timestamps before purging. Some stores have only millisecond resolution.
    tokio::time::sleep(Duration::from_millis(2)).await;

    purge(consumer, Purge::everything()).await?;
    for id in [waiting, running, dead] {
        consumer.forget(id, false).await?;
        consumer.expect_duplicate(id).await?;
    }
    if cx.fixture().cannot(Law::Purge).is_none() {
        for id in [done, discarded] {
            let found = consumer.find(id).await?;
            expect(
                found.is_none(),
                "no record for a message that is no longer pending",
                "one",
            )
            .because("`purge` deletes nothing, or never deletes the record of a discarded message")?;
        }
        consumer.expect_not_pending(leased).await.because(
            "`purge` does not delete expired leases, so a lease stays forever unless its message is redelivered",
        )?;
        consumer
            .expect_not_pending(discarded)
            .await
            .because("`purge` never deletes discarded messages")?;
    }

    consumer.change(Change::Discard(dead), true).await?;
    consumer.forget(dead, true).await?;
    consumer.expect_not_pending(dead).await?;
    consumer.expect_new(dead).await
}

async fn discarded_later(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, discarded 2 hours after it was parked, and a purge of records older than 1 hour"),
        "`purge` measures a discarded message's age from when it was parked, instead of from when it was discarded",
    );
    consumer
        .park(&[consumer.message(id, PendingState::Dead)], Duration::ZERO)
        .await?;
    if !consumer.try_age_data(2 * HOUR).await? {
        return Ok(());
    }
    consumer.change(Change::Discard(id), true).await?;
    purge(consumer, Purge::older_than(HOUR)).await?;
    consumer.expect_duplicate(id).await?;
    consumer.expect_pending(id, PendingState::Discarded, 0).await?;

    consumer.try_age_data(2 * HOUR).await?;
    purge(consumer, Purge::older_than(HOUR)).await?;
    consumer.expect_not_pending(id).await?;
    consumer.expect_new(id).await
}

pub(crate) async fn purge(consumer: &Consumer, purge: Purge) -> Check {
    let cx = &consumer.cx;
    cx.step(format!("purged records older than {:?}", purge.older_than));
    let mut purge = purge.of_group(consumer.group.clone());
    while consumer.purge_step(&mut purge).await?.more {}
    Ok(())
}
