//! Tests that a blocking dead letter holds up later messages with its ordering key until it is retried or discarded.
//!
//! A store may represent such a dead letter as a waiting message that is never due. We therefore exercise every method
//! that reads or changes it, to check that this representation does not leak.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Discarded, Running, Waiting};
use inbox_core::{
    ErrorKind, KeyQueue, MessageId, PendingChange, PendingMessage, PendingState, Purge, Revision, ScanPage,
};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::laws::pending::enqueue::enqueue;
use crate::laws::pending::retention::purge;
use crate::laws::pending::take_batch::drain;
use crate::pending::{Change, LONG, expect_same, ids_of};

/// What an operator does with the dead letter.
#[derive(Debug, Clone, Copy)]
enum Decision {
    Retry,
    Discard,
    Batch(PendingChange),
    Repair,
}

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("blocking").await?;
    let decisions = [
        (false, Decision::Retry),
        (true, Decision::Discard),
        (true, Decision::Batch(PendingChange::Retry)),
        (false, Decision::Batch(PendingChange::Discard)),
        (false, Decision::Repair),
    ];
    for (number, (is_parked, decision)) in decisions.into_iter().enumerate() {
        let consumer = one.of_group(&format!("blocking {number}"));
        cx.case(
            format!("a dead letter that blocks two messages, and then {decision:?}"),
            "the dead letter does not block its ordering key, or a method does not treat it as a dead letter",
        );
        let ids = block(&consumer, is_parked).await?;
        if number < 2 {
            expect_listed(&consumer, &ids).await?;
            expect_kept(&consumer, ids[0]).await?;
        }
        consumer.take_these(&[], LONG).await?;
        decide(&consumer, &ids, decision).await?;
    }
    nothing_to_block(cx, &one).await
}

/// Creates three messages with the same ordering key, and returns their ids:
///
/// 1. A dead letter that blocks the other two.
/// 2. A message that is stored together with the first.
/// 3. A message that is enqueued after the first has begun to block.
async fn block(consumer: &Consumer, is_parked: bool) -> Check<Vec<MessageId>> {
    let mut messages = consumer.messages(&[Some("a"); 3]);
    if is_parked {
        messages[0].state = Dead;
        messages[0].blocks_key = true;
        messages[0].error = "it failed".into();
    }
    consumer.park(&messages[..2], Duration::ZERO).await?;
    if !is_parked {
        let lease = consumer.take_only(messages[0].message.id, LONG).await?;
        consumer.change(Change::Block(lease), true).await?;
        consumer.change(Change::Block(lease), false).await?;
        consumer.expect_lost(lease).await?;
    }
    enqueue(consumer, &messages[2]).await?;
    Ok(ids_of(&messages))
}

async fn expect_listed(consumer: &Consumer, ids: &[MessageId]) -> Check {
    let cx = &consumer.cx;
    let store = consumer.pending()?;
    let group = &consumer.group;
    let found = find(consumer, ids[0], Dead, true).await?;
    expect_same(&[found.error.as_str()], &["it failed"])?;
    let all = [
        (ids[0], Dead, true, false),
        (ids[1], Waiting, false, true),
        (ids[2], Waiting, false, true),
    ];
    let summary = |found: &PendingMessage| {
        (
            found.message.id,
            found.state,
            found.blocks_key,
            found.available_at.is_some(),
        )
    };
    let lists = [
        (None, &all[..]),
        (Some(Dead), &all[..1]),
        (Some(Waiting), &all[1..]),
        (Some(Running), &[]),
    ];
    for (state, expected) in lists {
        cx.step(format!(
            "listed and scanned the messages in the state {state:?}, and compared their ids, states, `blocks_key` and \
             due times"
        ));
        let listed = cx.retry(|| store.list_pending(group, state, None, 10)).await?;
        let scanned = cx
            .retry(|| store.scan_pending(group, ScanPage::new(state, None, 10)))
            .await?;
        for page in [listed, scanned.into_iter().map(|scanned| scanned.pending).collect()] {
            let mut got: Vec<_> = page.iter().map(summary).collect();
            got.sort_by_key(|found| ids.iter().position(|id| *id == found.0));
            expect_same(&got, expected)?;
        }
    }
    cx.step("counted the dead and the waiting messages");
    let counts = cx.retry(|| store.count_pending(group)).await?;
    expect_same(
        &[(counts.dead, counts.waiting, counts.oldest_dead)],
        &[(1, 2, Some(found.created_at))],
    )?;
    for key in [None, Some("a")] {
        cx.step(format!("asked for the queues with the ordering key {key:?}"));
        let queue = KeyQueue {
            first: ids[0],
            length: 3,
        };
        expect_same(&cx.retry(|| store.queues(group, key, 10)).await?, &[queue])?;
    }
    Ok(())
}

/// Checks that the dead letter survives a purge, `forget`, and a conditional discard that expects the `Waiting` state.
async fn expect_kept(consumer: &Consumer, id: MessageId) -> Check {
    let cx = &consumer.cx;
    let store = consumer.pending()?;
    let mut as_waiting = [Revision::from(&find(consumer, id, Dead, true).await?)];
    as_waiting[0].state = Waiting;
    as_waiting[0].token = None;
    cx.step("tried to discard the dead letter with a change that applies only to waiting messages");
    let changed = cx.retry(|| store.change_batch(&consumer.group, PendingChange::Discard, &as_waiting));
    expect_same(&changed.await?, &[false])?;
    consumer.try_advance_clock(400 * LONG).await?;
    purge(consumer, Purge::everything()).await?;
    consumer.forget(id, false).await?;
    consumer.expect_duplicate(id).await.map(drop)
}

async fn decide(consumer: &Consumer, ids: &[MessageId], decision: Decision) -> Check {
    let cx = &consumer.cx;
    let store = consumer.pending()?;
    let id = ids[0];
    let shown = find(consumer, id, Dead, true).await?;
    match decision {
        Decision::Retry => consumer.change(Change::Retry(id), true).await?,
        Decision::Discard => consumer.change(Change::Discard(id), true).await?,
        Decision::Batch(change) => {
            cx.step(format!("{} the dead letter with `change_batch`", change.past_tense()));
            let shown = [Revision::from(&shown)];
            expect_same(
                &cx.retry(|| store.change_batch(&consumer.group, change, &shown)).await?,
                &[true],
            )?;
        }
        Decision::Repair => {
            cx.step("called `repair`");
            match store.repair(&shown).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
                repaired => expect_same(&[repaired?], &[true])?,
            }
        }
    }
    if matches!(decision, Decision::Discard | Decision::Batch(PendingChange::Discard)) {
        find(consumer, id, Discarded, false).await?;
    } else {
        find(consumer, id, Waiting, false).await?;
        consumer.expect_pending(id, Waiting, 0).await?;
        let lease = consumer
            .take_only(id, LONG)
            .await
            .because("a retried dead letter loses its position in the queue of its ordering key")?;
        consumer.change(Change::Fail(lease, None), true).await?;
        find(consumer, id, Dead, false).await?;
    }
    drain(consumer, &ids[1..])
        .await
        .because("the ordering key stays blocked after the dead letter is retried or discarded")
}

async fn nothing_to_block(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a dead letter without an ordering key, one without later messages, and a waiting message, all with \
         `blocks_key` set",
        "`blocks_key` affects a message that is not dead, or the store reports it only if messages wait behind the \
         dead letter",
    );
    let mut messages = consumer.messages(&[None, Some("alone"), Some("waiting"), None]);
    for (message, state) in messages.iter_mut().zip([Dead, Dead, Waiting, Waiting]) {
        message.state = state;
        message.blocks_key = true;
    }
    consumer.park(&messages, Duration::ZERO).await?;
    let ids = ids_of(&messages);
    find(consumer, ids[2], Waiting, false).await?;
    let leases = consumer.take_these(&ids[2..], LONG).await?;
    consumer.settle_all(&leases[..1]).await?;
    consumer.change(Change::Block(leases[1]), true).await?;
    consumer.expect_pending(ids[0], Dead, 0).await?;
    consumer.expect_pending(ids[3], Dead, 1).await?;
    consumer.take_these(&[], LONG).await?;

    let store = consumer.pending()?;
    cx.step("counted the dead and the waiting messages");
    let counts = cx.retry(|| store.count_pending(&consumer.group)).await?;
    expect_same(&[(counts.dead, counts.waiting, counts.oldest_waiting)], &[(3, 0, None)])?;
    let mut tx = consumer.begin().await?;
    cx.step("called `blocked_keys`");
    let keys = ["alone", "waiting", ""].map(String::from);
    expect_same(&store.blocked_keys(&mut tx, &consumer.group, &keys).await?, &keys[..1])?;
    consumer.rollback(tx).await
}

/// Looks up a pending message and checks its state and `blocks_key`. Also checks that it has an `available_at` unless
/// it is a dead letter.
async fn find(consumer: &Consumer, id: MessageId, state: PendingState, blocks_key: bool) -> Check<PendingMessage> {
    let mut found: Vec<PendingMessage> = consumer.find_pending(id).await?.into_iter().collect();
    let is_right = |found: &PendingMessage| {
        (found.state, found.blocks_key, found.available_at.is_none()) == (state, blocks_key, state == Dead)
    };
    let expected = format!("{state:?} with `blocks_key: {blocks_key}`, and `available_at` unless it is dead");
    expect(found.iter().any(is_right), expected, format!("{found:?}"))?;
    Ok(found.remove(0))
}
