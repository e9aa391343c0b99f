//! Tests that dequeues in `KeyValueInbox` fill their batches, return no message twice, and make no unnecessary database
//! calls.

use std::time::Duration;

use inbox_core::Take;

use super::support::{ENGINE_BUG, SHORT, Store, calls_of, running};
use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::pending::{Change, EXPIRED, LONG, expect_same, ids_of};

/// The number of queued messages in these tests. A dequeue of one or two messages must take fewer locks than this,
/// which shows that it does not lock the whole queue.
const MANY: usize = 12;

pub(super) async fn check(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    queue(cx, store, &consumer.of_group("queue")).await?;
    backlog(cx, store, &consumer.of_group("backlog")).await?;
    interrupted_first(cx, &consumer.of_group("interrupted")).await?;
    released_meanwhile(cx, store, &consumer.of_group("released")).await
}

async fn expect_few_locks<T>(store: &Store, take: impl Future<Output = Check<T>>) -> Check {
    let locks = calls_of(store, take).await?.locks;
    expect(locks < MANY, format!("fewer than {MANY} calls of `lock`"), locks)
}

async fn queue(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case(
        "many messages with one ordering key, each parked in its own transaction",
        ENGINE_BUG,
    );
    let messages = consumer.messages(&[Some("key"); MANY + 1]);
    for message in messages[..MANY].chunks(1) {
        consumer.park(message, Duration::ZERO).await?;
    }
    cx.step("dequeued two messages per ordering key");
    let take = async {
        let taken = consumer.take_batch(Take::new(10, LONG).per_key(2)).await?;
        expect_same(&ids_of(&taken), &ids_of(&messages[..2]))
    };
    expect_few_locks(store, take).await?;

    consumer.park(&messages[MANY..], Duration::ZERO).await?;
    consumer.take_these(&[], LONG).await?;
    let begins = calls_of(store, consumer.take_these(&[], LONG)).await?.begins;
    expect(
        begins == 0,
        "no transaction for an ordering key that is still busy",
        begins,
    )
}

async fn backlog(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case("a dequeue of one message while many are due", ENGINE_BUG);
    consumer.park(&consumer.messages(&[None; MANY]), Duration::ZERO).await?;
    expect_few_locks(store, consumer.take(1, LONG)).await
}

async fn interrupted_first(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a dequeue of one message after two leases have expired, with a retried message ahead of the first",
        ENGINE_BUG,
    );
    let interrupted = running(consumer, 2 * SHORT).await?;
    let messages = consumer.messages(&[Some("key"); 2]);
    let ids = ids_of(&messages);
    consumer.park(&messages, Duration::ZERO).await?;
    let retried = consumer.take_only(ids[0], LONG).await?;
    consumer.change(Change::Fail(retried, None), true).await?;
    consumer.take_only(ids[1], SHORT).await?;
    consumer.change(Change::Retry(retried.id), true).await?;
    consumer.try_advance_clock(3 * SHORT).await?;
    expect_same(&ids_of(&consumer.take(1, LONG).await?), &[interrupted.id])
}

async fn released_meanwhile(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case(
        "a message that is released between two scans of one dequeue, so that both scans find it",
        ENGINE_BUG,
    );
    let lease = running(consumer, EXPIRED).await?;
    consumer.try_advance_clock(SHORT).await?;
    let holder = consumer.clone();
    let same_store = store.clone();
    store.database().controls().after_next_scan = Some(Box::pin(async move {
        // We want the dequeue's second scan to find this message again. That scan only finds messages that were due
        // when the dequeue began, but a release makes the message due now. Rewind the clock to backdate it.
        same_store.database().controls().clock_ahead -= SHORT;
        let _ = holder.change(Change::Release(lease), true).await;
        same_store.database().controls().clock_ahead += SHORT;
    }));
    consumer.take_only(lease.id, LONG).await.map(drop)
}
