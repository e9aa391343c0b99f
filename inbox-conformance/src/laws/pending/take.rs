//! Tests `take_batch` (dequeue): a due message is leased to one consumer at a time, and a dequeue counts no attempt.
//!
//! Messages whose leases have expired come first, and in batches, so that a crash does not slow down the queue.

use std::time::Duration;

use inbox_core::{MessageId, PendingMessage, PendingState, Take};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{EXPIRED, HOUR, LONG, expect_same, ids_of, leases_of};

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
        "`take_batch` returns the new state instead of the previous one, so consumers treat every message as if it \
         had crashed",
    )?;
    let first = first[0].message.id;
    let second = if first == now { now_too } else { now };
    other.take_only(second, LONG).await?;
    one.take_these(&[], LONG).await?;
    let running = other.expect_pending(first, PendingState::Running, 0).await;
    running.because("`take_batch` counts an attempt, or does not store the new state")?;

    if !one.try_age_data(2 * HOUR).await? {
        return Ok(());
    }
    one.take_only(later, LONG)
        .await
        .because("`take_batch` uses the consumer's clock instead of the database's to decide what is due")?;
    Ok(())
}

async fn interrupted(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "three messages whose leases have expired, and a waiting message that was due before them",
        "`take_batch` does not return the interrupted messages first, or returns them one at a time",
    );
    let mut messages = consumer.messages(&[None, Some("a"), None, None]);
    messages[0].message.attempt = 2;
    let ids = ids_of(&messages);
    consumer.park(&messages[..3], Duration::ZERO).await?;
    let first = consumer.take_these(&ids[..3], EXPIRED).await?;
    consumer.park(&messages[3..], Duration::ZERO).await?;
    // These leases expire after the waiting message became due, so the due times alone would put that message first.
    tokio::time::sleep(Duration::from_millis(2)).await;
    consumer.take_exactly(&ids[..3], Take::new(3, EXPIRED)).await?;
    let taken = consumer.take_exactly(&ids[..3], Take::new(3, LONG)).await?;

    let states: Vec<PendingState> = taken.iter().map(|taken| taken.state).collect();
    expect_same(&states, &[PendingState::Running; 3])
        .because("`take_batch` does not return an interrupted message as Running, so consumers miss the crash")?;
    let last = leases_of(&taken);
    let attempts: Vec<u32> = first.iter().chain(&last).map(|lease| lease.attempt).collect();
    expect_same(&attempts, &[2, 0, 0, 2, 0, 0])
        .because("`take_batch` counts an attempt, so a message that never started can become a dead letter")?;
    for (first, last) in first.iter().zip(&last) {
        expect(
            last.token > first.token,
            format!("a token greater than {}", first.token),
            last.token,
        )
        .because("the fencing token does not increase, so it cannot distinguish two lease holders")?;
    }
    consumer.take_only(ids[3], LONG).await.map(drop)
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
    let messages: Vec<PendingMessage> = ids.iter().map(|id| one.message(*id, PendingState::Waiting)).collect();
    let (interrupted, waiting) = messages.split_at(ids.len() / 4);
    one.park(interrupted, Duration::ZERO).await?;
    one.take(1_000, EXPIRED).await?;
    one.park(waiting, Duration::ZERO).await?;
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
