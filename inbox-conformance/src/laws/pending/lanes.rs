//! Tests that a dequeue follows the order and the quotas of its lanes, and that the store reports which lanes have
//! waiting messages.

use std::time::Duration;

use inbox_core::{AfterUpdate, LaneQuota, MessageId, PendingState, Take, Update};

use super::enqueue_batch::due;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect, recommend};
use crate::pending::{Change, EXPIRED, HOUR, LONG, describe_take, expect_same, from_lanes, ids_of, leases_of, list};

const NOW: Duration = Duration::ZERO;

/// Names that a collation, a pattern or a key separator would confuse, in descending byte order.
const NAMES: [&str; 12] = ["~", "ab", "a_", "a:b", "a/b", "a/", "a%", "a ", "a", "B", "A", "///"];

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("lanes").await?;
    quotas(cx, &one).await?;
    names(cx, &one.of_group("names")).await?;
    interrupted(cx, &one.of_group("interrupted")).await?;
    one_key(cx, &one.of_group("key")).await?;
    emptied(cx, &one.of_group("emptied")).await?;
    let other = cx.consumer("concurrently").await?;
    concurrently(cx, &one.of_group("concurrently"), &other).await?;
    reported(cx, &one.of_group("reported")).await
}

fn with_quotas(limit: u32, quotas: &[(&str, u32)]) -> Take {
    Take::new(limit, LONG).lanes(quotas.iter().map(|&(lane, quota)| LaneQuota::new(lane, quota)))
}

async fn quotas(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "four lanes with four messages each, which became due in four rounds",
        "`take_batch` ignores the order of the lanes, a quota, the limit or the due times, or takes from a lane that \
         is not listed",
    );
    let mut rounds = Vec::new();
    for _ in 0..4 {
        let messages = consumer.messages_in(&["unlisted", "low", "", "high"], None);
        consumer.park_all(&due(&messages)).await?;
        rounds.push(ids_of(&messages));
        // Let the clock tick, so that the due times differ even with millisecond resolution.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let [unlisted, low, normal, high] = [0, 1, 2, 3].map(|lane| [0, 1, 2, 3].map(|round| rounds[round][lane]));
    let before = consumer.find_pending(unlisted[0]).await?;
    let cases: [(&[MessageId], Take); 7] = [
        (&[], with_quotas(4, &[])),
        (&[], with_quotas(4, &[("high", 0), ("", 0), ("empty", 9)])),
        (
            &[high[0], normal[0], normal[1], low[0]],
            with_quotas(4, &[("high", 1), ("", 2), ("low", 9)]),
        ),
        (
            &[low[1], low[2]],
            with_quotas(2, &[("low", u32::MAX), ("high", u32::MAX)]),
        ),
        (&[normal[2]], with_quotas(4, &[("", 1)])),
        (
            &[low[3], high[1], high[2]],
            with_quotas(3, &[("empty", 3), ("low", 3), ("high", 3), ("", 3)]),
        ),
        (&[normal[3]], Take::new(4, LONG)),
    ];
    for (ids, take) in cases {
        consumer.take_exactly(ids, take).await?;
    }
    cx.step("dequeued from 300 empty lanes, followed by the lane \"high\"");
    let many = (0..300).map(|number| number.to_string()).chain(["high".into()]);
    let take = Take::new(4, LONG).lanes(many.map(|lane| LaneQuota::new(lane, 1)));
    expect_same(&ids_of(&consumer.take_batch(take).await?), &high[3..])?;
    expect_same(&[consumer.find_pending(unlisted[0]).await?], &[before])
        .because("`take_batch` changes a message in a lane that is not listed")
}

async fn names(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "lanes whose names are prefixes of each other, or differ only in case or in their last character",
        "the store compares or sorts lanes with a collation or a pattern, or `lanes` ignores `before` or the limit",
    );
    let messages = consumer.messages_in(&NAMES, None);
    consumer.park_all(&due(&messages)).await?;
    let later = consumer.messages_in(&["", "a", "a", "A"], None);
    consumer.park(&later, HOUR).await?;
    consumer.expect_lanes(&NAMES).await?;
    let mut before = None;
    for page in NAMES.chunks(5) {
        expect_page(consumer, before, 5, page).await?;
        before = page.last().copied();
    }
    for (before, limit, page) in [
        ("///", 5, &[][..]),
        ("", 5, &[]),
        ("a0", 2, &NAMES[4..6]),
        ("a ", 2, &NAMES[8..10]),
    ] {
        expect_page(consumer, Some(before), limit, page).await?;
    }
    for message in messages.iter().rev() {
        consumer
            .take_exactly(&[message.message.id], from_lanes(&[&message.lane], LONG))
            .await?;
    }
    let listed = consumer.expect_lanes(&["a", "A"]).await;
    listed.because("`lanes` lists a lane that has only running messages, or omits one whose messages are not due")
}

async fn expect_page(consumer: &Consumer, before: Option<&str>, limit: u32, expected: &[&str]) -> Check {
    let got = consumer.lanes(before, limit).await?;
    expect(got == expected, format!("{expected:?}"), format!("{got:?}"))
}

async fn interrupted(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "three interrupted messages in three lanes, and two waiting messages in one of those lanes",
        "`take_batch` looks for interrupted messages only in the listed lanes, or counts them toward a quota",
    );
    let mut messages = consumer.messages_in(&["a", "b", "", "a", "a"], None);
    messages[1].ordering_key = Some("key".into());
    let ids = ids_of(&messages);
    consumer.park(&messages[..3], NOW).await?;
    consumer
        .take_exactly(&ids[..3], from_lanes(&["a", "b", ""], EXPIRED))
        .await?;
    consumer.park(&messages[3..], NOW).await?;
    for lanes in [&[][..], &[""]] {
        consumer.take_exactly(&ids[..3], from_lanes(lanes, EXPIRED)).await?;
    }
    let take = with_quotas(4, &[("a", 1)]);
    cx.step(describe_take(&take));
    let taken = ids_of(&consumer.take_batch(take).await?);
    expect(
        ids[..3].iter().all(|id| taken.contains(id)) && taken.len() <= 4,
        format!("the messages {}, and at most one more", list(&ids[..3])),
        list(&taken),
    )
}

async fn one_key(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "five messages with one ordering key, in the lanes low, high, high, default and low",
        "a message overtakes an earlier one in another lane, or does not become available in its own lane when its \
         turn comes",
    );
    let messages = consumer.messages_in(&["low", "high", "high", "", "low"], Some("key"));
    let ids = ids_of(&messages);
    consumer.park(&messages, NOW).await?;
    let from = |lanes: &[&str]| from_lanes(lanes, LONG).per_key(10);
    consumer.take_exactly(&[], from(&["high", ""])).await?;
    let taken = consumer.take_exactly(&ids[..1], from(&["high", "", "low"])).await?;
    let moved = Update::release(taken[0].message.lease()).lane("limited");
    consumer.update_batch(&[moved], &[true]).await?;
    consumer.take_exactly(&[], from(&["high", "", "low"])).await?;
    let mut taken = consumer.take_exactly(&ids[..1], from(&["limited"])).await?;
    for message in &messages[1..] {
        consumer.settle_all(&leases_of(&taken)).await?;
        let lane = message.lane.as_str();
        if !lane.is_empty() {
            expect_reported(consumer, &Take::new(10, LONG)).await?;
            let lanes = consumer.lanes(None, 10).await?;
            expect(
                lanes.contains(&message.lane),
                format!("the lane {lane:?}"),
                format!("{lanes:?}"),
            )?;
        }
        let take = with_quotas(10, &[(lane, 1)]).per_key(10);
        taken = consumer.take_exactly(&[message.message.id], take).await?;
    }
    Ok(())
}

async fn emptied(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "lanes whose only message is rolled back, dequeued, moved, dead-lettered, discarded, canceled or settled",
        "`lanes` lists a lane without waiting messages, or a method does not update the list",
    );
    let messages = consumer.messages_in(&["moved", "dead", "settled", "discarded", "canceled", "undone"], None);
    let ids = ids_of(&messages);
    let mut tx = consumer.begin().await?;
    consumer.park_batch(&mut tx, &due(&messages[5..]), &[true]).await?;
    consumer.rollback(tx).await?;
    consumer.park(&messages[..5], NOW).await?;
    let taken = consumer
        .take_exactly(&ids[..3], from_lanes(&["moved", "dead", "settled"], LONG))
        .await?;
    let leases = leases_of(&taken);
    consumer.expect_lanes(&["discarded", "canceled"]).await?;

    let updates = [
        Update::new(leases[0], AfterUpdate::Due(HOUR)).lane("target"),
        Update::new(leases[1], AfterUpdate::Dead),
        Update::new(leases[2], AfterUpdate::KeepLease).lane("running"),
    ];
    consumer.update_batch(&updates, &[true; 3]).await?;
    consumer.change(Change::Discard(ids[3]), true).await?;
    let mut tx = consumer.begin().await?;
    cx.step(format!("deleted message {} with `replace`", ids[4]));
    consumer.pending()?.replace(&mut tx, &messages[4].key(), None).await?;
    consumer.commit(tx).await?;
    consumer.expect_lanes(&["target"]).await?;
    consumer.settle_all(&leases[2..]).await?;
    consumer.change(Change::Retry(ids[1]), true).await?;
    consumer.expect_lanes(&["target", "dead"]).await?;
    consumer.of_group("Emptied").expect_lanes(&[]).await
}

async fn concurrently(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "4 consumers that dequeue from three lanes in different orders at the same time",
        "`take_batch` selects the messages of several lanes and then leases them, without a lock",
    );
    let messages = one.messages_in(&["a", "", "b"].repeat(cx.scale(6, 200)), None);
    one.park_all(&due(&messages)).await?;
    let take_all = |(consumer, lanes): (&Consumer, [&str; 3])| {
        let (consumer, take) = (consumer.clone(), with_quotas(3, &lanes.map(|lane| (lane, 2))));
        async move {
            let mut all = Vec::new();
            while let more @ [_, ..] = &consumer.dequeue(&take).await?.messages[..] {
                all.extend(ids_of(more));
            }
            Check::Ok(all)
        }
    };
    let takers = [
        (one, ["a", "", "b"]),
        (other, ["b", "", "a"]),
        (one, ["", "b", "a"]),
        (other, ["a", "b", ""]),
    ];
    let mut taken = Tasks::start(takers.map(take_all)).join().await?.concat();
    taken.extend(take_all(takers[0]).await?);
    let mut ids = ids_of(&messages);
    ids.sort_unstable();
    taken.sort_unstable();
    expect(
        taken == ids,
        "each message to be dequeued exactly once",
        format!("{} messages", taken.len()),
    )
}

async fn reported(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "dequeues before, while and after a named lane has a message",
        "`has_named_lanes` is computed only from the dequeued messages, or ignores the group",
    );
    let take = Take::new(1, LONG);
    consumer.park(&consumer.messages(&[None; 3]), NOW).await?;
    cx.step("dequeued one message while all were in the default lane");
    let before = consumer.dequeue(&take).await?.has_named_lanes;
    let named = consumer.messages_in(&["a"], None);
    consumer.park(&named, HOUR).await?;
    // The first dequeues fill their limit, and the later ones find nothing.
    for take in [&take, &take, &take, &from_lanes(&[], LONG), &from_lanes(&["a"], LONG)] {
        expect_reported(consumer, take).await?;
    }
    let id = named[0].message.id;
    consumer.change(Change::Retry(id), true).await?;
    let taken = consumer.take_exactly(&[id], from_lanes(&["a"], LONG)).await?;
    consumer
        .update_batch(&[Update::release(taken[0].message.lease()).lane("")], &[true])
        .await?;
    consumer.expect_pending(id, PendingState::Waiting, 0).await?;
    cx.step("dequeued one message after all were back in the default lane");
    let after = consumer.dequeue(&take).await?.has_named_lanes;
    recommend(
        !before && !after,
        "`has_named_lanes: false` while all messages are in the default lane",
        true,
    )
}

async fn expect_reported(consumer: &Consumer, take: &Take) -> Check {
    consumer.cx.step(describe_take(take));
    let has_named_lanes = consumer.dequeue(take).await?.has_named_lanes;
    expect(has_named_lanes, "`has_named_lanes: true`", false)
}
