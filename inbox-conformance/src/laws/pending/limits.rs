//! Tests edge cases: long ordering keys, nearly identical ids, long text fields and long queues.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::Waiting;
use inbox_core::{PendingMessage, stored_ordering_key};

use crate::consumer::Consumer;
use crate::context::{Check, Context, expect, id_of};
use crate::pending::{HOUR, LONG, expect_same, ids_of};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("limits").await?;
    long_keys(&consumer).await?;
    similar_ids(&consumer.of_group(&"g".repeat(255))).await?;
    long_fields(&consumer.of_group("fields")).await?;
    for is_running in [false, true] {
        long_queues(&consumer.of_group(&format!("queues {is_running}")), is_running).await?;
    }
    Ok(())
}

/// Dequeues until nothing is due, and checks that exactly the `expected` messages were returned.
async fn take_all(consumer: &Consumer, expected: &[PendingMessage]) -> Check {
    let mut taken = Vec::new();
    let mut expected = ids_of(expected);
    consumer.cx.step("dequeued messages until none was due");
    while let more @ [_, ..] = &consumer.take(100, LONG).await?[..] {
        taken.extend(ids_of(more));
        expect(
            taken.len() <= expected.len(),
            format!("{} messages", expected.len()),
            taken.len(),
        )?;
    }
    taken.sort_unstable();
    expected.sort_unstable();
    expect_same(&taken, &expected)
}

async fn long_keys(consumer: &Consumer) -> Check {
    consumer.cx.case(
        "ordering keys of up to 10,000 bytes that differ only at the end, read inside a transaction and after its \
         commit",
        "the store truncates ordering keys instead of using `stored_ordering_key`, or `blocked_keys` misses the \
         messages of its own transaction",
    );
    let with_ends = |length: usize| ["a", "A"].map(|end| format!("{}{end}", "k".repeat(length - 1)));
    let keys: Vec<String> = [256, 768, 2_000, 2_001, 10_000]
        .into_iter()
        .flat_map(with_ends)
        .collect();
    let messages = consumer.messages(&keys.iter().map(|key| Some(&**key)).collect::<Vec<_>>());
    let store = consumer.pending()?;
    let mut tx = consumer.begin().await?;
    for (count, message) in (1..).zip(&messages) {
        consumer.claim_new(&mut tx, message.message.id).await?;
        consumer.park_in(&mut tx, message, Duration::ZERO, true).await?;
        consumer.cx.step("called `blocked_keys` in the same transaction");
        let blocked = store.blocked_keys(&mut tx, &consumer.group, &keys).await?;
        let is_right = blocked.len() == count && keys[..count].iter().all(|key| blocked.contains(key));
        expect(
            is_right,
            format!("the first {count} keys"),
            format!("{} keys", blocked.len()),
        )?;
        if count % consumer.cx.clamp_batch(usize::MAX) == 0 {
            consumer.commit(tx).await?;
            tx = consumer.begin().await?;
        }
    }
    consumer.commit(tx).await?;
    for (message, key) in messages.iter().zip(&keys) {
        let found = consumer
            .expect_pending(message.message.id, Waiting, 0)
            .await?
            .ordering_key
            .unwrap_or_default();
        expect(
            found == *key || found == stored_ordering_key(key),
            "the ordering key, or its `stored_ordering_key` form",
            found,
        )?;
    }
    take_all(consumer, &messages).await
}

async fn similar_ids(consumer: &Consumer) -> Check {
    consumer.cx.case(
        "ids that differ only in case or trailing spaces when read as text, in a group whose name has 255 bytes",
        "the id column holds text instead of bytes, or compares values with a collation",
    );
    let ids = [
        *b"abcdefghijklmnop",
        *b"ABCDEFGHIJKLMNOP",
        *b"abcdefghijklmno ",
        *b"abcdefghijklmno\0",
    ];
    let messages = ids.map(|bytes| consumer.message(id_of(u128::from_be_bytes(bytes)), Waiting));
    consumer.park(&messages, Duration::ZERO).await?;
    take_all(consumer, &messages).await
}

async fn long_fields(consumer: &Consumer) -> Check {
    consumer.cx.case(
        "a message with texts of 8,000 bytes, 200 headers, many attempts and a time before 1970",
        "a column is too small, or is unsigned",
    );
    let mut parked = consumer.message(consumer.cx.new_id(), Waiting);
    let message = &mut parked.message;
    [message.original_id, message.subject, message.origin, parked.error] =
        ["é", "ö", "ü", "ß"].map(|text| text.repeat(4_000));
    message.headers = (0..200)
        .map(|number| (format!("name {number}"), "v".repeat(400)))
        .collect();
    message.attempt = 2_000_000_000;
    message.published_at = Some(SystemTime::UNIX_EPOCH - HOUR);
    consumer.park(std::slice::from_ref(&parked), 50 * 365 * LONG).await?;
    let found = consumer
        .expect_pending(parked.message.id, Waiting, 2_000_000_000)
        .await?;
    expect(
        (&found.message, &found.error) == (&parked.message, &parked.error),
        "the message that was enqueued, unchanged",
        "a different message",
    )?;
    take_all(consumer, &[]).await
}

async fn long_queues(consumer: &Consumer, is_running: bool) -> Check {
    let first = if is_running { "running" } else { "not due" };
    consumer.cx.case(
        format!("300 messages behind one that is {first}, followed by a message whose ordering key is free"),
        "`take_batch` examines a limited number of rows, so a free ordering key starves behind a busy one",
    );
    let head = consumer.messages(&[Some("busy")]);
    consumer
        .park(&head, if is_running { Duration::ZERO } else { HOUR })
        .await?;
    take_all(consumer, &head[..usize::from(is_running)]).await?;
    for keys in [&[Some("busy"); 300][..], &[Some("free")]] {
        let messages = consumer.messages(keys);
        let batch: Vec<_> = messages.iter().map(|message| (message, Duration::ZERO)).collect();
        consumer.park_all(&batch).await?;
        if let [free] = &messages[..] {
            consumer.cx.step("dequeued one message");
            expect_same(&ids_of(&consumer.take(1, LONG).await?), &[free.message.id])?;
        }
    }
    Ok(())
}
