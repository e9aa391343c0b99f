//! Tests that only the lease holder can settle (complete) a pending message, and that settling is atomic with the
//! handler's effects.

use std::time::{Duration, SystemTime};

use inbox_core::{Lease, MessageId, PendingState};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG};

/// The age at which settling a message must update its record's timestamp. For a record that was written together with
/// its pending row, a store may skip that write during the first minute.
pub(super) const REDATING_AGE: Duration = Duration::from_secs(62);

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("settle").await?;
    let other = cx.consumer("settle").await?;
    with_the_effects(cx, &one).await?;
    older_record(cx, &one).await?;
    while_others_take(cx, &one, &other).await?;
    by_the_holder(cx, &one, &other).await?;
    for commits in [true, false] {
        renewed_beside_a_handler(cx, &one.of_group(&format!("beside {commits}")), commits).await?;
    }
    renewed_in_time(cx, &one.of_group("renewed")).await
}

/// Queues a message without a delay, dequeues it and returns its lease.
pub(crate) async fn park_and_take(consumer: &Consumer, id: MessageId, lease: Duration) -> Check<Lease> {
    consumer
        .park(&[consumer.message(id, PendingState::Waiting)], Duration::ZERO)
        .await?;
    consumer.take_only(id, lease).await
}

/// Returns the timestamp of the message's record.
async fn processed_at(consumer: &Consumer, id: MessageId) -> Check<Option<SystemTime>> {
    Ok(consumer.find(id).await?.and_then(|record| record.processed_at))
}

async fn with_the_effects(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, settled in a transaction that is rolled back, and then in one that commits"),
        "`settle_batch` deletes the message outside the transaction, so a rollback loses the message",
    );
    let lease = park_and_take(consumer, id, LONG).await?;
    let must_redate = consumer.try_age_data(REDATING_AGE).await?;
    let parked_at = processed_at(consumer, id).await?;
    for commit in [false, true] {
        let mut tx = consumer.begin().await?;
        consumer.settle(&mut tx, lease, Some(PendingState::Running)).await?;
        consumer.write_effect(&mut tx, id).await?;
        if commit {
            let renewed = consumer.change(Change::Renew(lease), true).await;
            renewed.because(
                "`renew_batch` waits for the transaction that has settled the message, or does not find the message",
            )?;
            consumer.commit(tx).await?;
        } else {
            consumer.rollback(tx).await?;
        }
        consumer.change(Change::Renew(lease), !commit).await?;
        let at = processed_at(consumer, id).await?;
        let expected = if commit {
            "a later timestamp"
        } else {
            "an unchanged timestamp"
        };
        expect(
            if at == parked_at {
                !(commit && must_redate)
            } else {
                commit && at > parked_at
            },
            format!("{expected} in the record, compared with {parked_at:?} when the message was parked"),
            format!("{at:?}"),
        )
        .because("`settle_batch` does not set the record's timestamp to the time of its transaction")?;
    }
    consumer.expect_not_pending(id).await?;
    consumer.expect_duplicate(id).await?;
    cx.expect_effects(id, 1).await?;

    consumer.forget(id, true).await?;
    let again = park_and_take(consumer, id, LONG).await?;
    expect(
        again.token > lease.token,
        format!("a token greater than {}", lease.token),
        again.token,
    )
    .because("fencing tokens restart after the message is deleted, so an old token becomes valid again")
}

async fn older_record(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, which is parked and settled long after its record was written"),
        "`settle_batch` keeps the record's timestamp because the pending row is new, although the record is older",
    );
    consumer.process_all(&[id]).await?;
    if !consumer.try_age_data(REDATING_AGE).await? {
        return Ok(());
    }
    let before = processed_at(consumer, id).await?;
    let message = consumer.message(id, PendingState::Waiting);
    consumer.park_all(&[(&message, Duration::ZERO)]).await?;
    consumer.settle_all(&[consumer.take_only(id, LONG).await?]).await?;
    let after = processed_at(consumer, id).await?;
    expect(
        after > before,
        format!("a timestamp later than {before:?}"),
        format!("{after:?}"),
    )
}

async fn while_others_take(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!(
            "message {id}, settled in an open transaction after its lease expired, while another consumer dequeues it"
        ),
        "`settle_batch` does not lock the message, and `commit` misses that another consumer has dequeued it, so it is \
         processed twice",
    );
    let lease = park_and_take(one, id, EXPIRED).await?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, lease, Some(PendingState::Running)).await?;
    one.write_effect(&mut tx, id).await?;
    cx.step("another consumer dequeued the due messages");
    let other = other.clone();
    let mut others = Tasks::start([async move { other.take(10, LONG).await }]);
    let mut taken = others.within(cx.head_start()).await?;
    cx.step("committed");
    let committed = u64::from(one.try_commit(tx).await?);
    taken.extend(others.join().await?);
    let taken = taken.concat().len() as u64;
    expect(
        committed + taken == 1,
        "either a successful commit or the other consumer getting the message, but not both",
        "both",
    )?;
    cx.expect_effects(id, committed).await
}

async fn by_the_holder(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, whose lease expired and was taken over by another consumer"),
        "`settle_batch` does not compare the token, or a token stays valid after its lease is released",
    );
    let lost = park_and_take(one, id, EXPIRED).await?;
    let lease = other.take_only(id, LONG).await?;
    one.expect_lost(lost).await?;
    other.change(Change::Release(lease), true).await?;
    other.expect_lost(lease).await?;
    let lease = other.take_only(id, LONG).await?;
    other.change(Change::Fail(lease, Some(HOUR)), true).await?;
    other.expect_lost(lease).await?;
    other.expect_pending(id, PendingState::Waiting, 1).await.map(drop)
}

async fn renewed_beside_a_handler(cx: &Context, consumer: &Consumer, commits: bool) -> Check {
    cx.case(
        "a valid lease and a lost lease, renewed while another message's transaction is open",
        "the store defers a renewal to the open transaction and never writes it, or does not compare its token",
    );
    let lost = park_and_take(consumer, cx.new_id(), EXPIRED).await?;
    consumer.take_only(lost.id, LONG).await?;
    let valid = park_and_take(consumer, cx.new_id(), HOUR).await?;
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, cx.new_id()).await?;
    let holder = consumer.clone();
    let mut renewals = Tasks::start([async move {
        holder.change(Change::Renew(valid), true).await?;
        holder.change(Change::Renew(lost), false).await
    }]);
    renewals.within(5 * cx.head_start()).await?;
    if commits {
        consumer.try_commit(tx).await?;
    } else {
        consumer.rollback(tx).await?;
    }
    renewals.join().await?;
    consumer.try_advance_clock(2 * HOUR).await?;
    consumer.take_these(&[], LONG).await.map(drop)
}

async fn renewed_in_time(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "two one-hour leases that are renewed one after the other before they expire",
        "`renew_batch` does not extend an active lease, or one renewal undoes another",
    );
    let leases = [
        park_and_take(consumer, cx.new_id(), HOUR).await?,
        park_and_take(consumer, cx.new_id(), HOUR).await?,
    ];
    for lease in leases {
        consumer.change(Change::Renew(lease), true).await?;
    }
    consumer.try_advance_clock(2 * HOUR).await?;
    consumer.take_these(&[], LONG).await.map(drop)
}
