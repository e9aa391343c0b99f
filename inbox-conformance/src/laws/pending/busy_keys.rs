//! Tests that two messages with one ordering key never run at once. If a message moves ahead of a running one, as a
//! retried dead letter does, it must wait for the running message.

use std::time::Duration;

use inbox_core::{Enqueued, Lease, MessageId, PendingMessage, PendingState};

use super::enqueue::{enqueue, enqueue_in};
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{Change, EXPIRED, LONG};

const IGNORES_LATER: &str =
    "`take_batch` checks only for earlier messages with the ordering key, and misses later ones that are running";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("busy_keys").await?;
    let other = cx.consumer("busy_keys").await?;
    retried(cx, &one, &other).await?;
    expired(cx, &one, &other).await?;
    being_settled(cx, &one, &other).await?;
    committed_late(cx, &one, &other).await?;
    for _ in 0..cx.scale(5, 100) {
        concurrently(cx, &one, &other).await?;
    }
    Ok(())
}

async fn retried(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "a dead letter that is retried while a later message with its ordering key is running",
        IGNORES_LATER,
    );
    let [first, second] = dead_and_waiting(one).await?;
    let running = one.take_only(second, LONG).await?;
    one.change(Change::Retry(first), true).await?;
    other.take_these(&[], LONG).await?;
    other.expect_pending(first, PendingState::Waiting, 0).await?;

    let unrelated = cx.new_id();
    one.park(&[one.message(unrelated, PendingState::Waiting)], Duration::ZERO)
        .await?;
    let taken = take_one(other).await?;
    let is_unrelated = taken.is_some_and(|lease| lease.id == unrelated);
    expect(is_unrelated, unrelated.to_string(), format!("{taken:?}"))
        .because("a busy ordering key delays unrelated messages")?;
    finish(one, vec![running], [first, second]).await
}

async fn expired(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "a dead letter that is retried after the lease of a later message has expired",
        "the expired lease blocks the ordering key forever, or its holder can still commit while the retried message \
         runs",
    );
    let [first, second] = dead_and_waiting(one).await?;
    let expired = one.take_only(second, EXPIRED).await?;
    one.change(Change::Retry(first), true).await?;
    let running = other.take_only(first, LONG).await?;
    one.expect_lost(expired).await?;
    finish(one, vec![running], [first, second]).await
}

async fn being_settled(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "a retried dead letter, and a later message whose transaction outlasts its lease",
        "`take_batch` treats an ordering key as free while an open transaction has settled one of its messages",
    );
    let [first, second] = dead_and_waiting(one).await?;
    let expired = one.take_only(second, EXPIRED).await?;
    one.change(Change::Retry(first), true).await?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, expired, Some(PendingState::Running)).await?;
    cx.step("another consumer dequeued the due messages");
    let other = other.clone();
    let mut competitor = Tasks::start([async move { take_one(&other).await }]);
    let mut taken = competitor.within(5 * cx.head_start()).await?;
    let overlap = one.try_commit(tx).await? && taken.iter().any(Option::is_some);
    expect(
        !overlap,
        "either no dequeued message, or a failed commit",
        "both messages ran at the same time",
    )?;
    taken.extend(competitor.join().await?);
    finish(one, taken.into_iter().flatten().collect(), [first, second]).await
}

async fn committed_late(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "two transactions that enqueue with one ordering key, and commit in the opposite order",
        IGNORES_LATER,
    );
    let [first, second] = [cx.new_id(), cx.new_id()];
    let mut tx = one.begin().await?;
    enqueue_in(
        one,
        &mut tx,
        &keyed(one, first, PendingState::Waiting),
        Duration::ZERO,
        Enqueued::New,
    )
    .await?;
    cx.step(format!(
        "another consumer enqueued message {second}, and dequeued the due messages"
    ));
    let other = other.clone();
    let mut overtaker = Tasks::start([async move {
        enqueue(&other, &keyed(&other, second, PendingState::Waiting)).await?;
        take_one(&other).await
    }]);
    // Wait only briefly. In a single-writer database, the other consumer is blocked until our transaction ends.
    let mut taken = overtaker.within(10 * cx.head_start()).await?;
    if !one.try_commit(tx).await? {
        enqueue(one, &keyed(one, first, PendingState::Waiting)).await?;
    }
    taken.push(take_one(one).await?);
    taken.extend(overtaker.join().await?);
    finish(one, taken.into_iter().flatten().collect(), [first, second]).await
}

async fn concurrently(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "a dead letter that is retried and dequeued while a later message is being dequeued",
        "two concurrent `take_batch` calls do not see each other's uncommitted leases",
    );
    let [first, second] = dead_and_waiting(one).await?;
    let takers = [(one.clone(), false), (other.clone(), true)].map(|(consumer, retries)| async move {
        if retries {
            consumer.change(Change::Retry(first), true).await?;
        }
        take_one(&consumer).await
    });
    let taken = Tasks::start(takers).join().await?;
    finish(one, taken.into_iter().flatten().collect(), [first, second]).await
}

fn keyed(consumer: &Consumer, id: MessageId, state: PendingState) -> PendingMessage {
    let mut message = consumer.message(id, state);
    message.ordering_key = Some("customer".into());
    message
}

async fn dead_and_waiting(consumer: &Consumer) -> Check<[MessageId; 2]> {
    let messages =
        [PendingState::Dead, PendingState::Waiting].map(|state| keyed(consumer, consumer.cx.new_id(), state));
    consumer.park(&messages, Duration::ZERO).await?;
    Ok(messages.map(|parked| parked.message.id))
}

async fn take_one(consumer: &Consumer) -> Check<Option<Lease>> {
    Ok(consumer.take(1, LONG).await?.pop().map(|taken| taken.message.lease()))
}

/// Checks that at most one of the two messages in `ids` is running, and then that both can be processed.
async fn finish(consumer: &Consumer, mut running: Vec<Lease>, ids: [MessageId; 2]) -> Check {
    expect(
        running.len() <= 1,
        "exactly one running message",
        format!("{running:?}"),
    )?;
    for _ in ids {
        if running.is_empty() {
            running.extend(take_one(consumer).await?);
        }
        if let Some(lease) = running.pop() {
            let mut tx = consumer.begin().await?;
            consumer.settle(&mut tx, lease, Some(PendingState::Running)).await?;
            consumer.commit(tx).await?;
        }
    }
    for id in ids {
        consumer
            .expect_not_pending(id)
            .await
            .because("`take_batch` never returns a message that once had to wait for its ordering key")?;
    }
    Ok(())
}
