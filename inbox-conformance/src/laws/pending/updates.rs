//! Tests that `update_batch` writes exactly the fields that each update sets, and then keeps or ends its lease.

use std::time::Duration;

use inbox_core::AfterUpdate::{Block, Dead, Due, KeepLease};
use inbox_core::PendingState::{self, Leased, Running, Waiting};
use inbox_core::{Acquired, Lease, PendingMessage, Update};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::operation::no_lease;
use crate::pending::{Change, EXPIRED, HOUR, LONG, expect_same, from_lanes, ids_of};

const NOW: Duration = Duration::ZERO;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("updates").await?;
    mixed_batch(cx, &consumer).await?;
    single_fields(cx, &consumer.of_group("fields")).await?;
    kept_lease(cx, &consumer.of_group("kept")).await?;
    at_the_broker(cx, &consumer.of_group("leased")).await
}

fn texts(pending: &PendingMessage) -> [&str; 3] {
    [&pending.error, &pending.notes, &pending.lane]
}

async fn mixed_batch(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "one batch with a lost lease, an unknown message, and every kind of update, each with its own values",
        "`update_batch` ignores a token, the group or the delay, or mixes up the values or the results of its updates",
    );
    let messages = consumer.messages(&[None, Some("kept"), Some("due"), Some("dead"), Some("blocks"), None]);
    let ids = ids_of(&messages);
    let mut leases = Vec::new();
    for (messages, ids) in messages.chunks(3).zip(ids.chunks(3)) {
        consumer.park(messages, NOW).await?;
        leases.extend(consumer.take_these(ids, LONG).await?);
    }
    consumer.change(Change::Release(leases[0]), true).await?;
    consumer.take_only(ids[0], LONG).await?;
    let followers = consumer.messages(&[Some("kept"), Some("due"), Some("blocks"), Some("dead")]);
    consumer.park(&followers, NOW).await?;

    leases.push(no_lease(cx.new_id()));
    let values = |number: u32| ["error", "notes", "lane"].map(|field| format!("{field} {number}"));
    let effects = [Dead, KeepLease, Due(HOUR), Dead, Block, Due(NOW), Dead];
    let update = |((number, &lease), then): ((u32, &Lease), _)| {
        let [error, notes, lane] = values(number);
        Update::new(lease, then)
            .attempts(number)
            .error(error)
            .notes(notes)
            .lane(lane)
    };
    let updates: Vec<Update> = (0..).zip(&leases).zip(effects).map(update).collect();
    consumer.update_batch(&[], &[]).await?;
    consumer.of_group("other").update_batch(&updates, &[false; 7]).await?;
    consumer
        .update_batch(&updates, &[false, true, true, true, true, true, false])
        .await?;

    expect_same(&texts(&consumer.expect_pending(ids[0], Running, 0).await?), &[""; 3])?;
    let states = [Running, Waiting, PendingState::Dead, PendingState::Dead, Waiting];
    for ((number, &id), state) in (1..).zip(&ids[1..]).zip(states) {
        let found = consumer.expect_pending(id, state, number).await?;
        expect_same(&texts(&found).map(String::from), &values(number))?;
        expect_same(&[found.blocks_key], &[number == 4])?;
    }
    consumer
        .update_batch(&updates[1..6], &[true, false, false, false, false])
        .await?;
    let lanes = ["lane 0", "lane 1", "lane 2", "lane 3", "lane 4", "lane 5", ""];
    let due = [ids[5], followers[3].message.id];
    consumer.take_exactly(&due, from_lanes(&lanes, LONG)).await.map(drop)
}

async fn single_fields(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "updates that set one field each, first to a new value and then to an empty one, and that are each repeated",
        "`update_batch` overwrites a field that is `None`, treats an empty value as `None`, or reports an update that \
         changes nothing as a lost lease",
    );
    let mut messages = consumer.messages_in(&["old"], None);
    (messages[0].error, messages[0].notes) = ("old error".into(), "old notes".into());
    messages[0].message.attempt = 3;
    let id = messages[0].message.id;
    consumer.park(&messages, NOW).await?;
    let lease = consumer.take_exactly(&[id], from_lanes(&["old"], HOUR)).await?[0]
        .message
        .lease();
    consumer.change(Change::Renew(lease), true).await?;
    let mut expected = consumer.expect_pending(id, Running, 3).await?;
    let keep = || Update::new(lease, KeepLease);
    for (attempts, text) in [(7, "new"), (0, "")] {
        for update in [
            keep().attempts(attempts),
            keep().error(text),
            keep().notes(text),
            keep().lane(text),
        ] {
            expected.message.attempt = update.attempts.unwrap_or(expected.message.attempt);
            expected.error = update.error.clone().unwrap_or(expected.error);
            expected.notes = update.notes.clone().unwrap_or(expected.notes);
            expected.lane = update.lane.clone().unwrap_or(expected.lane);
            let updates = [update];
            consumer.update_batch(&updates, &[true]).await?;
            consumer.update_batch(&updates, &[true]).await?;
            expect_same(&[consumer.find_pending(id).await?.as_ref()], &[Some(&expected)])?;
        }
    }
    let all = keep().attempts(2).error("error").notes("notes").lane("lane");
    consumer.update_batch(&[all], &[true]).await?;
    consumer.update_batch(&[Update::release(lease)], &[true]).await?;
    let taken = consumer.take_exactly(&[id], from_lanes(&["lane"], LONG)).await?;
    consumer
        .update_batch(&[Update::new(taken[0].message.lease(), Dead)], &[true])
        .await?;
    let dead = consumer.expect_pending(id, PendingState::Dead, 2).await?;
    expect_same(&texts(&dead), &["error", "notes", "lane"])
}

async fn kept_lease(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a start that is recorded under an expired lease, and again under the next lease",
        "`AfterUpdate::KeepLease` changes the lease's expiry or token, so a crash goes unnoticed or a handler fails",
    );
    let id = cx.new_id();
    consumer.park(&[consumer.message(id, Waiting)], NOW).await?;
    let mark = |lease, notes: &str| [Update::new(lease, KeepLease).attempts(1).notes(notes)];
    let expired = consumer.take_only(id, EXPIRED).await?;
    consumer.update_batch(&mark(expired, "started"), &[true]).await?;
    let taken = consumer.take_exactly(&[id], from_lanes(&[""], LONG)).await?.remove(0);
    expect_same(
        &[(taken.state, taken.message.attempt, &*taken.notes)],
        &[(Running, 1, "started")],
    )?;
    consumer.update_batch(&mark(expired, "late"), &[false]).await?;
    consumer
        .update_batch(&mark(taken.message.lease(), "alone"), &[true])
        .await?;
    consumer.take_these(&[], LONG).await?;
    consumer.settle_all(&[taken.message.lease()]).await
}

async fn at_the_broker(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "updates of two leased messages that are still at the broker",
        "`update_batch` does not write to a Leased message, or makes it Waiting although the store lacks its payload",
    );
    let [now, later] = [
        consumer.lease(cx.new_id(), LONG).await?,
        consumer.lease(cx.new_id(), LONG).await?,
    ];
    consumer
        .update_batch(&[Update::new(now, KeepLease).attempts(4)], &[true])
        .await?;
    let updates = [Update::release(now), Update::new(later, Due(HOUR)).error("it failed")];
    consumer.update_batch(&updates, &[true; 2]).await?;
    consumer.update_batch(&updates, &[false; 2]).await?;
    consumer.expect_pending(now.id, Leased, 4).await?;
    consumer.expect_pending(later.id, Leased, 1).await?;
    consumer.take_these(&[], LONG).await?;
    expect_same(&[consumer.lease(now.id, LONG).await?.attempt], &[5])?;
    let acquired = consumer.acquire(later.id, LONG).await?;
    expect(
        matches!(acquired, Acquired::InFlight(_)),
        "InFlight",
        format!("{acquired:?}"),
    )
    .because("`update_batch` ignores the delay of a Leased message")
}
