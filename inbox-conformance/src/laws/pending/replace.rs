//! A replace deletes or overwrites a pending message with its transaction, and leaves records and leased messages alone.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Dead, Discarded, Leased, Running, Waiting};
use inbox_core::store::Due;
use inbox_core::{MessageId, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, expect};
use crate::erased::Tx;
use crate::pending::{Change, HOUR, LONG, expect_same};

const AT_ONCE: Due = Due::After(Duration::ZERO);

pub(crate) async fn law(cx: &Context) -> Check {
    let one = consumer(cx, "replace").await?;
    content(&one).await?;
    times(&one.of_group("replace times")).await?;
    for state in [Waiting, Running, Dead, Discarded] {
        deletion(&one.of_group(&format!("replace {state:?}")), state).await?;
    }
    untouchable(&one.of_group("replace nothing")).await
}

/// Ends the law unless the store can replace.
pub(super) async fn consumer(cx: &Context, group: &str) -> Check<Consumer> {
    let one = cx.consumer(group).await?;
    cx.needs(one.pending()?.can_replace(), "`Pending::can_replace` returns `false`")?;
    Ok(one)
}

async fn content(one: &Consumer) -> Check {
    let id = one.cx.new_id();
    let other = one.of_group("replace other");
    one.cx.case(
        format!("message {id}, which has no record, and is stored and overwritten"),
        "replace does not see its own transaction, keeps parts of the previous message, or ignores the group",
    );
    other.park(&[other.message(id, Waiting)], Duration::ZERO).await?;
    let [first, second] = ["first", "second"].map(|text| {
        let mut pending = one.message(id, Waiting);
        let message = &mut pending.message;
        message.original_id = text.into();
        message.subject = format!("{text} 'é");
        message.origin = text.into();
        message.payload = [text.as_bytes(), &[0, 255]].concat();
        message.headers.push(text, "\0 \"é");
        message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(7_258_118_400_123));
        pending
    });
    let mut tx = one.begin().await?;
    replace(one, &mut tx, id, Some((&first, AT_ONCE)), None).await?;
    one.rollback(tx).await?;
    one.expect_not_pending(id).await?;

    let mut tx = one.begin().await?;
    replace(one, &mut tx, id, Some((&second, AT_ONCE)), None).await?;
    replace(one, &mut tx, id, None, Some(Waiting)).await?;
    replace(one, &mut tx, id, Some((&first, AT_ONCE)), None).await?;
    one.commit(tx).await?;
    let lease = one.take_only(id, LONG).await?;

    let mut tx = one.begin().await?;
    let previous = replace(one, &mut tx, id, Some((&second, AT_ONCE)), Some(Running)).await?;
    one.commit(tx).await?;
    let previous = previous.map(|previous| (previous.message.token, previous.message.headers));
    expect_same(&[previous], &[Some((lease.token, first.message.headers))])?;
    one.expect_lost(lease).await?;
    let mut stored = one.expect_pending(id, Waiting, 0).await?.message;
    stored.token = second.message.token;
    expect_same(&[stored], &[second.message])?;
    one.expect_records(&[id], 0).await?;
    one.take_only(id, LONG).await?;
    other.expect_pending(id, Waiting, 0).await.map(drop)
}

async fn times(one: &Consumer) -> Check {
    one.cx.case(
        "messages that are due after an hour, in the year 2090 and since 1970",
        "the due time is wrong, or a take does not return the end of its lease as `available_at`",
    );
    let future = SystemTime::UNIX_EPOCH + Duration::from_secs(3_786_912_000);
    let ids = one.cx.new_ids(3);
    let mut tx = one.begin().await?;
    for (&id, due) in ids
        .iter()
        .zip([Due::After(HOUR), Due::At(future), Due::At(SystemTime::UNIX_EPOCH)])
    {
        replace(one, &mut tx, id, Some((&one.message(id, Waiting), due)), None).await?;
    }
    one.commit(tx).await?;
    let delayed = one.expect_pending(ids[0], Waiting, 0).await?;
    expect_near(&delayed, delayed.created_at + HOUR)?;
    expect_near(&one.expect_pending(ids[1], Waiting, 0).await?, future)?;
    let taken = one.take(10, LONG).await?;
    expect_same(&crate::pending::ids_of(&taken), &ids[2..])?;
    expect_near(&taken[0], delayed.created_at + LONG)
}

fn expect_near(pending: &PendingMessage, time: SystemTime) -> Check {
    let range = time - HOUR / 6..time + HOUR / 6;
    let is_near = pending.available_at.is_some_and(|at| range.contains(&at));
    expect(
        is_near,
        format!("available at about {time:?}"),
        format!("{:?}", pending.available_at),
    )
}

async fn deletion(one: &Consumer, state: PendingState) -> Check {
    let queue = one.messages(&[Some("key"), Some("key")]);
    let id = queue[0].message.id;
    let next = queue[1].message.id;
    one.cx.case(
        format!("message {id}, which is {state:?} and the first of its key, and is deleted"),
        "replace leaves the lease valid, deletes the record, or does not let the next message of the key run",
    );
    one.park(&queue, Duration::ZERO).await?;
    let lease = one.take_only(id, LONG).await?;
    one.take_these(&[], LONG).await?;
    match state {
        Running => {}
        Waiting => one.change(Change::Fail(lease, Some(HOUR)), true).await?,
        Dead if one.pending()?.can_block_keys() => one.change(Change::Block(lease), true).await?,
        _ => one.change(Change::Fail(lease, None), true).await?,
    }
    if state == Discarded {
        one.change(Change::Discard(id), true).await?;
    }
    let mut tx = one.begin().await?;
    replace(one, &mut tx, id, None, Some(state)).await?;
    one.rollback(tx).await?;
    let mut tx = one.begin().await?;
    replace(one, &mut tx, id, None, Some(state)).await?;
    replace(one, &mut tx, id, None, None).await?;
    one.commit(tx).await?;
    one.expect_not_pending(id).await?;
    one.expect_lost(lease).await?;
    one.expect_duplicate(id).await?;
    one.take_only(next, LONG).await.map(drop)
}

async fn untouchable(one: &Consumer) -> Check {
    let leased = one.cx.new_id();
    let own = one.cx.new_id();
    one.cx.case(
        format!("message {leased}, which its broker still has, and message {own}, which the transaction has settled"),
        "replace takes a leased or settled message for a pending one",
    );
    one.lease(leased, LONG).await?;
    one.park(&[one.message(own, Waiting)], Duration::ZERO).await?;
    let lease = one.take_only(own, LONG).await?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, lease, Some(Running)).await?;
    replace(one, &mut tx, own, None, None).await?;
    replace(one, &mut tx, leased, None, None).await?;
    one.commit(tx).await?;
    one.expect_not_pending(own).await?;
    one.expect_pending(leased, Leased, 1).await.map(drop)
}

/// Replaces a message, and checks the state of the previous one.
async fn replace(
    one: &Consumer,
    tx: &mut Tx,
    id: MessageId,
    new: Option<(&PendingMessage, Due)>,
    answer: Option<PendingState>,
) -> Check<Option<PendingMessage>> {
    let by = new.map_or("nothing".into(), |(_, due)| format!("one that is due {due:?}"));
    one.cx.step(format!("replaced message {id} by {by}"));
    let previous = one.pending()?.replace(tx, &one.key(id), new).await?;
    match previous.as_ref().map(|previous| previous.state) {
        state if state == answer => Ok(previous),
        state => Err(Problem::new(format!("{answer:?}"), format!("{state:?}"))),
    }
}
