//! Tests that a failed message either waits for its next run or becomes a dead letter. In either state, an operator can
//! retry or discard it. A discarded message can still be retried.

use std::time::{Duration, SystemTime};

use inbox_core::{MessageId, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, expect};
use crate::pending::{Change, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("dead_letters").await?;
    let other = cx.consumer("dead_letters").await?;
    failed(cx, &one, &other).await?;
    listed(cx, &one.of_group("listed"), &other.of_group("listed")).await
}

async fn failed(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, which fails twice, is retried, and is discarded"),
        "a call does not change the message's state, or the store counts attempts incorrectly",
    );
    one.park(&[one.message(id, PendingState::Waiting)], Duration::ZERO)
        .await?;
    let lease = one.take_only(id, LONG).await?;
    for change in [Change::Retry(id), Change::Discard(id)] {
        other
            .change(change, false)
            .await
            .because("`change_batch` retries or discards a message that is running")?;
    }
    one.change(Change::Fail(lease, Some(Duration::MAX)), true).await?;
    let waiting = other.expect_pending(id, PendingState::Waiting, 1).await?;
    expect(
        waiting.error == "it failed",
        "the error of the last run",
        &waiting.error,
    )?;
    one.take_these(&[], LONG).await?;

    other.change(Change::Retry(id), true).await?;
    other.expect_pending(id, PendingState::Waiting, 0).await?;
    let lease = one.take_only(id, LONG).await?;
    one.change(Change::Release(lease), true).await?;
    let lease = one.take_only(id, LONG).await?;
    one.change(Change::Fail(lease, None), true).await?;
    let dead = other.expect_pending(id, PendingState::Dead, 1).await?;
    expect(
        dead.available_at.is_none(),
        "a dead letter that is never due",
        format!("{:?}", dead.available_at),
    )?;
    one.take_these(&[], LONG).await?;

    other.change(Change::Retry(id), true).await?;
    let lease = one.take_only(id, LONG).await?;
    one.change(Change::Fail(lease, None), true).await?;
    other.change(Change::Discard(id), true).await?;
    discarded(one, other, id).await
}

async fn discarded(one: &Consumer, other: &Consumer, id: MessageId) -> Check {
    one.expect_duplicate(id)
        .await
        .because("discarding deletes the record, so a redelivery is processed again")?;
    let discarded = other.expect_pending(id, PendingState::Discarded, 1).await;
    let discarded =
        discarded.because("discarding deletes the pending message, so operators can no longer see or retry it")?;
    expect(
        discarded.error == "it failed" && discarded.message.payload == id.to_string().as_bytes(),
        "the error and the payload of the discarded message",
        format!("{:?} and {} bytes", discarded.error, discarded.message.payload.len()),
    )?;
    expect(
        discarded.available_at.is_some_and(|at| at >= discarded.created_at),
        "the time at which the message was discarded",
        format!("{:?}", discarded.available_at),
    )?;
    other
        .change(Change::Discard(id), false)
        .await
        .because("`change_batch` returns true for discarding a message that is already discarded")?;
    one.take_these(&[], LONG)
        .await
        .because("`take_batch` returns a discarded message")?;
    other.change(Change::Retry(id), true).await?;
    other.expect_pending(id, PendingState::Waiting, 0).await?;
    one.take_only(id, LONG).await.map(drop)
}

async fn listed(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "8 pending messages in several states, listed in pages of two",
        "the sort order has ties, so pages repeat or skip messages; or the query ignores the state or the group",
    );
    let other_group = one.of_group("Listed");
    other_group
        .park(&[other_group.message(cx.new_id(), PendingState::Dead)], Duration::ZERO)
        .await?;
    let waiting = cx.new_ids(2);
    let dead = cx.new_ids(3);
    let [running, discarded, leased] = [(); 3].map(|()| cx.new_id());
    let parked = |ids: &[MessageId], state| -> Vec<_> { ids.iter().map(|id| one.message(*id, state)).collect() };
    one.park(&parked(&[running], PendingState::Waiting), Duration::ZERO)
        .await?;
    one.take_only(running, LONG).await?;
    one.park(&parked(&dead, PendingState::Dead), Duration::ZERO).await?;
    one.park(&parked(&waiting, PendingState::Waiting), Duration::ZERO)
        .await?;
    one.park(&parked(&[discarded], PendingState::Waiting), Duration::ZERO)
        .await?;
    one.change(Change::Discard(discarded), true).await?;
    one.lease(leased, LONG).await?;

    let states = [
        (PendingState::Waiting, waiting),
        (PendingState::Running, vec![running]),
        (PendingState::Dead, dead),
        (PendingState::Discarded, vec![discarded]),
        (PendingState::Leased, vec![leased]),
    ];
    let mut oldest = Vec::new();
    for (state, ids) in &states {
        let listed = list(other, Some(*state)).await?;
        oldest.push(listed.first().map(|oldest| oldest.created_at));
        expect_ids(&listed, ids)?;
    }
    let all: Vec<MessageId> = states.into_iter().flat_map(|(_, ids)| ids).collect();
    expect_ids(&list(other, None).await?, &all)?;

    cx.step("counted the pending messages");
    let counts = other.pending()?.count_pending(&other.group).await?;
    let got = [
        counts.waiting,
        counts.running,
        counts.dead,
        counts.discarded,
        counts.leased,
    ];
    let expected = [2, 1, 3, 1, 1];
    expect(got == expected, format!("{expected:?}"), format!("{got:?}"))?;
    let got = [counts.oldest_waiting, counts.oldest_running, counts.oldest_dead];
    let expected = &oldest[..3];
    expect(
        got == *expected,
        format!("the creation times {expected:?} for the oldest waiting, running and dead messages"),
        format!("{got:?}"),
    )
    .because("the reported time is not when the oldest message in this state was created")
}

/// Lists the messages page by page, and checks that they are in order and without payloads.
async fn list(consumer: &Consumer, state: Option<PendingState>) -> Check<Vec<PendingMessage>> {
    consumer.cx.step(format!("listed messages in the state {state:?}"));
    let position = |message: &PendingMessage| -> (SystemTime, MessageId) { (message.created_at, message.message.id) };
    let mut listed: Vec<PendingMessage> = Vec::new();
    loop {
        let page = consumer
            .pending()?
            .list_pending(&consumer.group, state, listed.last(), 2)
            .await?;
        expect(page.len() <= 2, "at most 2 messages", page.len())?;
        if page.is_empty() {
            return Ok(listed);
        }
        for message in page {
            if listed.last().is_some_and(|last| position(last) >= position(&message)) {
                return Err(Problem::new(
                    "messages sorted by creation time and then by id",
                    "a different order",
                ));
            }
            expect(message.message.payload.is_empty(), "no payload", "one")?;
            listed.push(message);
        }
    }
}

fn expect_ids(listed: &[PendingMessage], expected: &[MessageId]) -> Check {
    let sorted = |mut ids: Vec<MessageId>| {
        ids.sort_unstable();
        ids
    };
    let got = sorted(listed.iter().map(|message| message.message.id).collect());
    expect(
        got == sorted(expected.to_vec()),
        format!("{} messages", expected.len()),
        format!("a different set of {} messages", got.len()),
    )
}
