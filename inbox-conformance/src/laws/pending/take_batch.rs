//! Tests that a batch dequeue returns the messages of an ordering key in order, starting with the first and without
//! gaps.
//!
//! A store may return fewer messages per key than requested.

use std::time::Duration;

use inbox_core::{Lease, MessageId, PendingMessage, PendingState, Take};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG, describe_take, list};

const NOW: Duration = Duration::ZERO;

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("take_batch").await?;
    let other = cx.consumer("take_batch").await?;
    in_order(cx, &one).await?;
    without_a_gap(cx, &one.of_group("gap")).await?;
    after_a_failure(cx, &one.of_group("failure")).await?;
    interrupted(cx, &one.of_group("interrupted")).await?;
    interrupted_follower(cx, &one.of_group("follower")).await?;
    concurrently(cx, &one.of_group("concurrently"), &other.of_group("concurrently")).await
}

async fn in_order(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "12 due messages with one ordering key",
        "the store parks or returns a batch out of order, or `take_batch` ignores a limit",
    );
    let ids = park(consumer, "a", &[NOW; 12]).await?;
    let mut rest = &ids[..];
    for take in [
        Take::new(10, LONG).per_key(3),
        Take::new(2, LONG).per_key(10),
        Take::new(10, LONG),
    ] {
        let max_taken = take.limit.min(take.per_key) as usize;
        let leases = take_start_of(consumer, &rest[..max_taken], take).await?;
        take_start_of(consumer, &[], all(LONG))
            .await
            .because("running messages do not block later messages with their ordering key")?;
        consumer.settle_all(&leases).await?;
        rest = &rest[leases.len()..];
    }
    drain(consumer, rest).await
}

async fn without_a_gap(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "five messages with one ordering key, of which the third is not due",
        "`take_batch` returns later messages of an ordering key although they, or an earlier one, are not due",
    );
    let ids = park(consumer, "a", &[NOW, NOW, HOUR, NOW, NOW]).await?;
    drain(consumer, &ids[..2]).await?;
    consumer.change(Change::Discard(ids[2]), true).await?;
    drain(consumer, &ids[3..])
        .await
        .because("a discarded message still blocks later messages with its ordering key")
}

async fn after_a_failure(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "four messages with one ordering key, of which the first fails",
        "the released messages overtake the failed one, or `take_batch` never returns them again",
    );
    let ids = park(consumer, "a", &[NOW; 4]).await?;
    let leases = take_start_of(consumer, &ids, all(LONG)).await?;
    consumer.change(Change::Fail(leases[0], Some(HOUR)), true).await?;
    consumer
        .release_batch(&leases[1..], &vec![true; leases.len() - 1])
        .await?;
    take_start_of(consumer, &[], all(LONG)).await?;

    consumer.change(Change::Retry(ids[0]), true).await?;
    let leases = take_start_of(consumer, &ids, all(LONG)).await?;
    consumer.change(Change::Fail(leases[0], None), true).await?;
    consumer
        .release_batch(&leases[1..], &vec![true; leases.len() - 1])
        .await?;
    drain(consumer, &ids[1..]).await?;
    consumer.change(Change::Retry(ids[0]), true).await?;
    drain(consumer, &ids[..1]).await
}

async fn interrupted(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "four messages with one ordering key, of which the first three have expired leases",
        "`take_batch` leaves the later messages' leases valid, no longer treats those messages as interrupted, or \
         returns a waiting message together with them",
    );
    let ids = park(consumer, "a", &[NOW; 4]).await?;
    let expired = take_start_of(consumer, &ids[..3], Take::new(3, EXPIRED).per_key(3)).await?;
    let mut leases = take_start_of(consumer, &ids[..1], Take::new(10, LONG)).await?;
    consumer.renew_batch(&expired, &vec![false; expired.len()]).await?;
    take_start_of(consumer, &[], all(LONG)).await?;
    let mut rest = &ids[..expired.len()];
    loop {
        consumer.settle_all(&leases).await?;
        rest = &rest[leases.len()..];
        if rest.is_empty() {
            return drain(consumer, &ids[expired.len()..]).await;
        }
        leases = take_start_of(consumer, rest, all(LONG)).await?;
    }
}

async fn interrupted_follower(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a retried dead letter, followed by an interrupted message",
        "`take_batch` lets an interrupted message overtake, returns it together with a waiting one, or forgets that \
         it was interrupted",
    );
    let mut messages = consumer.messages(&[Some("a"); 2]);
    messages[0].state = PendingState::Dead;
    let [first, second] = [0, 1].map(|index| messages[index].message.id);
    consumer.park(&messages, NOW).await?;
    consumer.take_only(second, EXPIRED).await?;
    consumer.change(Change::Retry(first), true).await?;
    take_start_of(consumer, &[], all(LONG).lanes([])).await?;
    let leases = take_start_of(consumer, &[first], all(LONG)).await?;
    consumer.settle_all(&leases).await?;
    take_start_of(consumer, &[second], all(LONG).lanes([])).await.map(drop)
}

async fn concurrently(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "several ordering keys with four messages each, and 6 consumers that dequeue them at the same time",
        "`take_batch` skips an ordering key's locked first message, and returns the messages behind it",
    );
    let mut queues = Vec::new();
    for key in 0..cx.scale(6, 60) {
        queues.push(park(one, &key.to_string(), &[NOW; 4]).await?);
    }
    cx.step("dequeued batches until no message was left");
    let takers = [one, other].into_iter().cycle().take(6).cloned();
    let mut batches = Tasks::start(takers.map(take_all)).join().await?.concat();
    batches.extend(take_all(one.clone()).await?);
    for queue in queues {
        let of_key = |batch: &Vec<MessageId>| batch.iter().copied().filter(|id| queue.contains(id)).collect();
        let mut parts: Vec<Vec<MessageId>> = batches.iter().map(of_key).collect();
        parts.retain(|part| !part.is_empty());
        expect(
            matches!(&parts[..], [part] if queue.starts_with(part)),
            format!("one batch with the first messages of {}", list(&queue)),
            format!("{parts:?}"),
        )?;
    }
    Ok(())
}

async fn take_all(consumer: Consumer) -> Check<Vec<Vec<MessageId>>> {
    let mut batches = Vec::new();
    loop {
        let taken = consumer.take_batch(Take::new(5, LONG).per_key(3)).await?;
        expect(taken.len() <= 5, "at most 5 messages", taken.len()).because("`take_batch` ignores the limit")?;
        if taken.is_empty() {
            return Ok(batches);
        }
        batches.push(taken.iter().map(|taken| taken.message.id).collect());
    }
}

fn all(lease: Duration) -> Take {
    Take::new(100, lease).per_key(100)
}

/// Queues one message for each of `delays`, all with the ordering key `key`. Returns their ids in queue order. The ids
/// are not ascending, so a store that orders by id fails.
async fn park(consumer: &Consumer, key: &str, delays: &[Duration]) -> Check<Vec<MessageId>> {
    let message = |_| {
        let mut message = consumer.message(consumer.cx.new_id(), PendingState::Waiting);
        message.ordering_key = Some(key.into());
        message
    };
    let messages: Vec<PendingMessage> = delays.iter().map(message).collect();
    let batch: Vec<_> = messages.iter().zip(delays.iter().copied()).collect();
    consumer.park_all(&batch).await?;
    Ok(messages.iter().map(|parked| parked.message.id).collect())
}

/// Dequeues a batch and checks that it is a prefix of `ids`. The batch may be empty only if `ids` is empty.
async fn take_start_of(consumer: &Consumer, ids: &[MessageId], take: Take) -> Check<Vec<Lease>> {
    consumer.cx.step(describe_take(&take));
    let taken = consumer.take_batch(take).await?;
    let got: Vec<MessageId> = taken.iter().map(|taken| taken.message.id).collect();
    expect(
        ids.starts_with(&got) && got.is_empty() == ids.is_empty(),
        format!("the first messages of {}", list(ids)),
        list(&got),
    )?;
    Ok(taken.iter().map(|taken| taken.message.lease()).collect())
}

/// Dequeues and completes messages until none is due, and checks that they are exactly `ids`, in order.
pub(crate) async fn drain(consumer: &Consumer, mut ids: &[MessageId]) -> Check {
    loop {
        let leases = take_start_of(consumer, ids, all(LONG)).await?;
        if leases.is_empty() {
            return Ok(());
        }
        consumer.settle_all(&leases).await?;
        ids = &ids[leases.len()..];
    }
}
