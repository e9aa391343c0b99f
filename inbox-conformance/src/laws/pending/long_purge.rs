//! Tests that a purge makes progress past any number of records that it must keep, and misses none that it must delete.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::{MessageId, PendingState, Purge};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, expect};
use crate::pending::Change;

const STEP: NonZeroU32 = NonZeroU32::MIN.saturating_add(2);

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("long_purge").await?;
    with_cursors(cx, &consumer).await?;
    shared_step(cx, &consumer.of_group("shared_step")).await?;
    without_cursors(cx, &consumer.of_group("no_cursors")).await
}

async fn with_cursors(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        format!("dead letters before and between processed messages, and a purge in steps of {STEP}"),
        "the purge ends at a step that finds only records to keep, its cursor does not move, or its cursor skips \
         records with equal timestamps",
    );
    let [first, mixed, last] = [cx.scale(10, 500), 20, 4].map(|count| cx.new_ids(count));
    let between: Vec<MessageId> = mixed.iter().copied().step_by(2).collect();
    let done: Vec<MessageId> = mixed.iter().copied().skip(1).step_by(2).chain(last.clone()).collect();
    commit_together(consumer, &first, &first).await?;
    commit_together(consumer, &mixed, &between).await?;
    commit_together(consumer, &last, &[]).await?;
    let (discarded, dead) = first.split_at(4);
    for &id in discarded {
        consumer.change(Change::Discard(id), true).await?;
    }
    // Let the clock tick past the records' timestamps before purging. Some stores have only millisecond resolution.
    tokio::time::sleep(Duration::from_millis(2)).await;

    let removed = purge(consumer).await?;
    consumer.expect_records(&done, 0).await?;
    let checked = consumer.expect_records(discarded, 0).await;
    checked.because("the cursor moves past the record of a discarded message before that message is deleted")?;
    for kept in [dead, &between] {
        let checked = consumer.expect_records(kept, kept.len()).await;
        checked.because("a later step deletes the record of a pending message")?;
    }
    let expected = (done.len() + discarded.len()) as u64;
    expect(removed == expected, format!("{expected} deleted records"), removed)
        .because("`Purged::removed` includes rows of other tables, or records that were examined but kept")
}

async fn shared_step(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        format!("two processed messages before three discarded ones, and a purge in steps of {STEP}"),
        "the purge ends after deleting either the processed or the discarded messages, instead of both",
    );
    let [done, discarded] = [2, 3].map(|count| cx.new_ids(count));
    consumer.process_all(&done).await?;
    commit_together(consumer, &discarded, &discarded).await?;
    for &id in &discarded {
        consumer.change(Change::Discard(id), true).await?;
    }
    tokio::time::sleep(Duration::from_millis(2)).await;
    purge(consumer).await?;
    consumer.expect_records(&[done, discarded].concat(), 0).await
}

async fn without_cursors(cx: &Context, consumer: &Consumer) -> Check {
    const ENOUGH_STEPS: usize = 10;
    cx.case(
        format!(
            "dead letters that are older than processed messages, and a purge in steps of {STEP} that passes no cursor"
        ),
        "a step stops early although `Purge::follows_cursors` is false, so a caller without cursors makes no progress",
    );
    let [dead, done] = [10, 4].map(|count| cx.new_ids(count));
    commit_together(consumer, &dead, &dead).await?;
    commit_together(consumer, &done, &[]).await?;
    tokio::time::sleep(Duration::from_millis(2)).await;
    let purge = Purge::everything().of_group(consumer.group.clone()).in_steps_of(STEP);
    for _ in 0..ENOUGH_STEPS {
        let step = cx.retry(|| consumer.store.purge(&purge)).await?;
        cx.step(format!("ran one purge step, which returned {step:?}"));
        if !step.more {
            return consumer.expect_records(&done, 0).await;
        }
    }
    Err(Problem::new("the purge to finish", "`more` is still true"))
}

/// Writes a record for each of `ids`, and also stores the ids in `dead` as dead letters.
///
/// Uses one transaction if they fit. Many stores then give all the records the same timestamp, which tests that a
/// purge's cursor does not skip ties.
async fn commit_together(consumer: &Consumer, ids: &[MessageId], dead: &[MessageId]) -> Check {
    for batch in consumer.cx.batches(ids) {
        let mut tx = consumer.begin().await?;
        consumer.claim_batch(&mut tx, batch).await?;
        consumer.cx.step("parked some of the messages as dead letters");
        for &id in batch.iter().filter(|id| dead.contains(id)) {
            let message = consumer.message(id, PendingState::Dead);
            consumer
                .pending()?
                .park_batch(&mut tx, &[(&message, Duration::ZERO)])
                .await?;
        }
        consumer.commit(tx).await?;
    }
    Ok(())
}

/// Runs a purge the way [`Inbox`](inbox_core::Inbox) does, stopping after a step that makes no progress. Returns the
/// number of deleted records.
async fn purge(consumer: &Consumer) -> Check<u64> {
    let mut purge = Purge::everything().of_group(consumer.group.clone()).in_steps_of(STEP);
    let mut removed = 0;
    loop {
        let start = purge.cursor;
        let step = consumer.purge_step(&mut purge).await?;
        consumer.cx.step(format!("ran one purge step, which returned {step:?}"));
        let expected = format!("at most {STEP} deleted records per step");
        expect(step.removed <= STEP.get().into(), expected, step.removed).because("the purge ignores `Purge::step`")?;
        removed += step.removed;
        let has_moved = step.cursor.is_some() && step.cursor != start;
        if !step.more || (step.removed == 0 && !has_moved) {
            return Ok(removed);
        }
    }
}
