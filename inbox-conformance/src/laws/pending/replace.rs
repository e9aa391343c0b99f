//! Tests that `replace` deletes or overwrites a pending message atomically with the caller's transaction.
//!
//! `replace` must not touch the message's deduplication record. It must also ignore a `Leased` message, which is one
//! that the broker still holds.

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
    let consumer = cx.consumer("replace").await?;
    content(&consumer).await?;
    times(&consumer.of_group("replace times")).await?;
    for state in [Waiting, Running, Dead, Discarded] {
        deletion(&consumer.of_group(&format!("replace {state:?}")), state).await?;
    }
    untouchable(&consumer.of_group("replace nothing")).await
}

async fn content(consumer: &Consumer) -> Check {
    let id = consumer.cx.new_id();
    let other = consumer.of_group("replace other");
    consumer.cx.case(
        format!("message {id}, which has no record, and is stored and then overwritten with `replace`"),
        "`replace` misses the writes of its own transaction, keeps fields of the previous message, or ignores the \
         group",
    );
    other.park(&[other.message(id, Waiting)], Duration::ZERO).await?;
    let [first, second] = ["first", "second"].map(|text| {
        let mut pending = consumer.message(id, Waiting);
        let message = &mut pending.message;
        message.original_id = text.into();
        message.subject = format!("{text} 'é");
        message.origin = text.into();
        message.payload = [text.as_bytes(), &[0, 255]].concat();
        message.headers.push(text, "\0 \"é");
        message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(7_258_118_400_123));
        pending
    });
    let mut tx = consumer.begin().await?;
    replace(consumer, &mut tx, id, Some((&first, AT_ONCE)), None).await?;
    consumer.rollback(tx).await?;
    consumer.expect_not_pending(id).await?;

    let mut tx = consumer.begin().await?;
    replace(consumer, &mut tx, id, Some((&second, AT_ONCE)), None).await?;
    replace(consumer, &mut tx, id, None, Some(Waiting)).await?;
    replace(consumer, &mut tx, id, Some((&first, AT_ONCE)), None).await?;
    consumer.commit(tx).await?;
    let lease = consumer.take_only(id, LONG).await?;

    let mut tx = consumer.begin().await?;
    let previous = replace(consumer, &mut tx, id, Some((&second, AT_ONCE)), Some(Running)).await?;
    consumer.commit(tx).await?;
    let previous = previous.map(|previous| (previous.message.token, previous.message.headers));
    expect_same(&[previous], &[Some((lease.token, first.message.headers))])?;
    consumer.expect_lost(lease).await?;
    let mut stored = consumer.expect_pending(id, Waiting, 0).await?.message;
    stored.token = second.message.token;
    expect_same(&[stored], &[second.message])?;
    consumer.expect_records(&[id], 0).await?;
    consumer.take_only(id, LONG).await?;
    other.expect_pending(id, Waiting, 0).await.map(drop)
}

async fn times(consumer: &Consumer) -> Check {
    consumer.cx.case(
        "messages that are due in an hour, in the year 2090, and in 1970",
        "`replace` stores the wrong due time, or `take_batch` does not return the lease expiry as `available_at`",
    );
    let future = SystemTime::UNIX_EPOCH + Duration::from_secs(3_786_912_000);
    let ids = consumer.cx.new_ids(3);
    let mut tx = consumer.begin().await?;
    for (&id, due) in ids
        .iter()
        .zip([Due::After(HOUR), Due::At(future), Due::At(SystemTime::UNIX_EPOCH)])
    {
        replace(consumer, &mut tx, id, Some((&consumer.message(id, Waiting), due)), None).await?;
    }
    consumer.commit(tx).await?;
    let delayed = consumer.expect_pending(ids[0], Waiting, 0).await?;
    expect_near(&delayed, delayed.created_at + HOUR)?;
    expect_near(&consumer.expect_pending(ids[1], Waiting, 0).await?, future)?;
    let taken = consumer.take(10, LONG).await?;
    expect_same(&crate::pending::ids_of(&taken), &ids[2..])?;
    expect_near(&taken[0], delayed.created_at + LONG)
}

fn expect_near(pending: &PendingMessage, time: SystemTime) -> Check {
    let range = time - HOUR / 6..time + HOUR / 6;
    let is_near = pending.available_at.is_some_and(|at| range.contains(&at));
    expect(
        is_near,
        format!("an `available_at` of about {time:?}"),
        format!("{:?}", pending.available_at),
    )
}

async fn deletion(consumer: &Consumer, state: PendingState) -> Check {
    let queue = consumer.messages(&[Some("key"), Some("key")]);
    let id = queue[0].message.id;
    let next = queue[1].message.id;
    consumer.cx.case(
        format!("message {id}, which is {state:?} and first in line for its ordering key, and is then deleted"),
        "`replace` leaves the lease valid, deletes the record, or does not unblock the ordering key's next message",
    );
    consumer.park(&queue, Duration::ZERO).await?;
    let lease = consumer.take_only(id, LONG).await?;
    consumer.take_these(&[], LONG).await?;
    match state {
        Running => {}
        Waiting => consumer.change(Change::Fail(lease, Some(HOUR)), true).await?,
        Dead => consumer.change(Change::Block(lease), true).await?,
        _ => consumer.change(Change::Fail(lease, None), true).await?,
    }
    if state == Discarded {
        consumer.change(Change::Discard(id), true).await?;
    }
    let mut tx = consumer.begin().await?;
    replace(consumer, &mut tx, id, None, Some(state)).await?;
    consumer.rollback(tx).await?;
    let mut tx = consumer.begin().await?;
    replace(consumer, &mut tx, id, None, Some(state)).await?;
    replace(consumer, &mut tx, id, None, None).await?;
    consumer.commit(tx).await?;
    consumer.expect_not_pending(id).await?;
    consumer.expect_lost(lease).await?;
    consumer.expect_duplicate(id).await?;
    consumer.take_only(next, LONG).await.map(drop)
}

async fn untouchable(consumer: &Consumer) -> Check {
    let leased = consumer.cx.new_id();
    let own = consumer.cx.new_id();
    consumer.cx.case(
        format!(
            "message {leased}, which is leased and still at the broker, and message {own}, which this transaction has \
             settled"
        ),
        "`replace` mistakes a leased or settled message for a waiting one",
    );
    consumer.lease(leased, LONG).await?;
    consumer.park(&[consumer.message(own, Waiting)], Duration::ZERO).await?;
    let lease = consumer.take_only(own, LONG).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(Running)).await?;
    replace(consumer, &mut tx, own, None, None).await?;
    replace(consumer, &mut tx, leased, None, None).await?;
    consumer.commit(tx).await?;
    consumer.expect_not_pending(own).await?;
    consumer.expect_pending(leased, Leased, 1).await.map(drop)
}

/// Replaces a message in `tx`, and checks that the replaced message was in the `expected` state.
async fn replace(
    consumer: &Consumer,
    tx: &mut Tx,
    id: MessageId,
    new: Option<(&PendingMessage, Due)>,
    expected: Option<PendingState>,
) -> Check<Option<PendingMessage>> {
    let by = new.map_or("nothing".into(), |(_, due)| format!("a message that is due {due:?}"));
    consumer.cx.step(format!("replaced message {id} with {by}"));
    let previous = consumer.pending()?.replace(tx, &consumer.key(id), new).await?;
    match previous.as_ref().map(|previous| previous.state) {
        state if state == expected => Ok(previous),
        state => Err(Problem::new(format!("{expected:?}"), format!("{state:?}"))),
    }
}
