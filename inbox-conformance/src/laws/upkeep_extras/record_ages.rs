//! Tests that the store reports the ages of a group's oldest and newest records correctly, using its own clock.

use std::time::Duration;

use inbox_core::{PendingState, RecordAges};

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::HOUR;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("ages").await?;
    cx.needs_method(consumer.store.record_ages(&consumer.group).await)?;
    cx.case(
        "records in two groups, created some hours apart",
        "`record_ages` includes records of other groups, or uses the consumer's clock",
    );
    let other = consumer.of_group("Ages");
    other.process_all(&[cx.new_id()]).await?;
    let none = ages(&consumer).await?;
    expect(
        none == RecordAges::default(),
        "ages of zero for a group without records",
        format!("{none:?}"),
    )?;
    expect_hours(&other, 0, 0).await?;
    if !consumer.try_advance_clock(2 * HOUR).await? {
        return Ok(());
    }
    for _ in 0..2 {
        consumer.process_all(&[cx.new_id()]).await?;
        consumer.try_advance_clock(HOUR).await?;
    }
    other.process_all(&[cx.new_id()]).await?;
    expect_hours(&consumer, 2, 1).await?;
    expect_hours(&other, 4, 0).await?;
    if consumer.store.pending().is_some() && cx.fixture().cannot(Law::Park).is_none() {
        dead_letters(cx, &consumer.of_group("dead_letters")).await?;
    }
    Ok(())
}

async fn dead_letters(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a processed message between two dead letters",
        "`record_ages` reports a pending message's record as the oldest, although no purge can delete it",
    );
    let dead = || [consumer.message(cx.new_id(), PendingState::Dead)];
    consumer.park(&dead(), Duration::ZERO).await?;
    consumer.try_advance_clock(2 * HOUR).await?;
    expect_hours(consumer, 0, 2).await?;
    consumer.process_all(&[cx.new_id()]).await?;
    consumer.try_advance_clock(HOUR).await?;
    expect_hours(consumer, 1, 1).await?;
    consumer.park(&dead(), Duration::ZERO).await?;
    let checked = expect_hours(consumer, 1, 0).await;
    checked.because("`record_ages` ignores pending messages when it finds the newest record")
}

async fn ages(consumer: &Consumer) -> Check<RecordAges> {
    let cx = &consumer.cx;
    let group = &consumer.group;
    cx.step(format!("called `record_ages` for group {group}"));
    cx.retry(|| consumer.store.record_ages(group)).await
}

async fn expect_hours(consumer: &Consumer, oldest: u32, newest: u32) -> Check {
    let ages = ages(consumer).await?;
    let is_near = |age: Duration, hours: u32| age.abs_diff(hours * HOUR) < HOUR / 2;
    let age = consumer
        .cx
        .retry(|| consumer.store.newest_record_age(&consumer.group))
        .await?;
    expect(
        is_near(age, newest),
        format!("{newest} h from `newest_record_age`"),
        format!("{age:?}"),
    )?;
    expect(
        is_near(ages.oldest, oldest) && is_near(ages.newest, newest),
        format!("an oldest record of {oldest} h and a newest record of {newest} h"),
        format!("{ages:?}"),
    )
}
