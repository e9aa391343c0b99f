//! Tests `take_batch` (dequeue): a due message is leased to one consumer at a time, and each run counts as an attempt.
//!
//! A message whose lease has expired may have crashed its consumer. It must be dequeued alone, so that it cannot bring
//! down other messages too.

use std::time::Duration;

use inbox_core::{ErrorKind, MessageId, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{EXPIRED, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("take").await?;
    let other = cx.consumer("take").await?;
    due(cx, &one, &other).await?;
    interrupted(cx, &one.of_group("interrupted")).await?;
    concurrently(cx, &one.of_group("concurrently"), &other.of_group("concurrently")).await
}

async fn due(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let [now, now_too, later, dead, in_other_group] = [(); 5].map(|()| cx.new_id());
    cx.case(
        "messages that are due now, in an hour and never, and a message of another group",
        "`take_batch` ignores the state, the due time or the group, or does not lease what it returns",
    );
    let waiting = |id| one.message(id, PendingState::Waiting);
    one.park(&[waiting(now), waiting(now_too)], Duration::ZERO).await?;
    one.park(&[waiting(later), one.message(dead, PendingState::Dead)], HOUR)
        .await?;
    let other_group = one.of_group("Take");
    other_group
        .park(
            &[other_group.message(in_other_group, PendingState::Waiting)],
            Duration::ZERO,
        )
        .await?;

    cx.step("dequeued at most one message");
    let first = one.take(1, LONG).await?;
    expect(first.len() == 1, "one message", first.len())?;
    expect(
        first[0].state == PendingState::Waiting,
        "the state before the dequeue, Waiting",
        format!("{:?}", first[0].state),
    )
    .because(
        "`take_batch` returns the new state instead of the previous one, so consumers isolate every message as if it \
         had crashed",
    )?;
    let first = first[0].message.id;
    let second = if first == now { now_too } else { now };
    other.take_only(second, LONG).await?;
    one.take_these(&[], LONG).await?;
    other.expect_pending(first, PendingState::Running, 1).await?;

    cx.step("advanced the database's clock by 2 hours");
    match one.store.fixture.advance_clock(2 * HOUR).await {
        // The fixture cannot advance the clock.
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
        advanced => advanced?,
    }
    one.take_only(later, LONG)
        .await
        .because("`take_batch` uses the consumer's clock instead of the database's to decide what is due")?;
    Ok(())
}

async fn interrupted(cx: &Context, consumer: &Consumer) -> Check {
    let [waiting, waiting_too, interrupted] = [(); 3].map(|()| cx.new_id());
    cx.case(
        format!("two waiting messages, and message {interrupted}, whose last run was interrupted"),
        "`take_batch` does not return an interrupted message first and alone, so other messages fail with it if it \
         crashes again",
    );
    let messages = [waiting, waiting_too].map(|id| consumer.message(id, PendingState::Waiting));
    consumer.park(&messages, Duration::ZERO).await?;
    consumer
        .park(&[consumer.message(interrupted, PendingState::Running)], Duration::ZERO)
        .await?;
    let first = consumer.take_only(interrupted, EXPIRED).await?;
    let second = consumer.take_only(interrupted, LONG).await?;
    expect(
        (first.attempt, second.attempt) == (1, 2),
        "attempts 1 and 2",
        format!("{} and {}", first.attempt, second.attempt),
    )
    .because(
        "`take_batch` does not count interrupted runs, so a message that crashes its process is retried forever",
    )?;
    expect(
        second.token > first.token,
        format!("a token greater than {}", first.token),
        second.token,
    )
    .because("the fencing token does not increase, so it cannot distinguish two lease holders")?;

    consumer.take_these(&[waiting, waiting_too], EXPIRED).await?;
    cx.step("dequeued up to 10 messages after both leases expired");
    for _ in 0..2 {
        let taken = consumer.take(10, LONG).await?;
        expect(taken.len() == 1, "exactly one message", taken.len())?;
        expect(
            taken[0].state == PendingState::Running,
            "the state before the dequeue, Running",
            format!("{:?}", taken[0].state),
        )?;
    }
    consumer.take_these(&[], LONG).await.map(drop)
}

async fn concurrently(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let ids = cx.new_ids(cx.scale(24, 600));
    cx.case(
        format!(
            "{} due messages, and 6 consumers that dequeue them at the same time",
            ids.len()
        ),
        "`take_batch` selects due messages and then leases them, without a lock",
    );
    let state = |index| {
        if index % 4 == 0 {
            PendingState::Running
        } else {
            PendingState::Waiting
        }
    };
    let messages: Vec<PendingMessage> = (0..)
        .zip(&ids)
        .map(|(index, id)| one.message(*id, state(index)))
        .collect();
    one.park(&messages, Duration::ZERO).await?;
    let takers = [one, other].into_iter().cycle().take(6).cloned();
    let mut taken: Vec<MessageId> = Tasks::start(takers.map(take_all)).join().await?.concat();
    taken.extend(take_all(one.clone()).await?);
    taken.sort_unstable();
    expect(
        taken == ids,
        "each message to be dequeued exactly once",
        format!("{} messages", taken.len()),
    )
}

async fn take_all(consumer: Consumer) -> Check<Vec<MessageId>> {
    let mut all = Vec::new();
    loop {
        let taken = consumer.take(3, LONG).await?;
        if taken.is_empty() {
            return Ok(all);
        }
        all.extend(taken.iter().map(|taken| taken.message.id));
    }
}
