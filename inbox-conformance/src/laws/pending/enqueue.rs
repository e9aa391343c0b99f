//! Tests that a message id is enqueued at most once, atomically with the caller's transaction, and is never dropped
//! silently.

use std::time::{Duration, SystemTime};

use inbox_core::{Enqueued, MessageId, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks, expect};
use crate::erased::Tx;
use crate::pending::{Change, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("enqueue").await?;
    let other = cx.consumer("enqueue").await?;
    with_its_transaction(cx, &one).await?;
    twice(cx, &one).await?;
    in_flight(cx, &one, &other).await?;
    leased(cx, &one).await
}

async fn with_its_transaction(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    let delayed = cx.new_id();
    cx.case(
        format!("message {id}, enqueued and rolled back, then enqueued and committed"),
        "`enqueue` writes the message or its record outside the transaction, or does not store a field or the delay",
    );
    let mut sent = waiting(consumer, id);
    sent.ordering_key = Some("customer 'ü'".into());
    sent.message.original_id = "invoice-17".into();
    sent.message.subject = "invoices".into();
    sent.message.origin = "billing".into();
    sent.message.payload = (0..=255).collect();
    sent.message.headers.push("Signature", [0, 255]);
    sent.message.published_at = Some(SystemTime::UNIX_EPOCH + LONG);
    let mut tx = consumer.begin().await?;
    enqueue_in(consumer, &mut tx, &sent, Duration::ZERO, Enqueued::New).await?;
    consumer.rollback(tx).await?;
    consumer.expect_not_pending(id).await?;

    let mut tx = consumer.begin().await?;
    enqueue_in(consumer, &mut tx, &sent, Duration::ZERO, Enqueued::New).await?;
    enqueue_in(consumer, &mut tx, &waiting(consumer, delayed), HOUR, Enqueued::New).await?;
    consumer.commit(tx).await?;
    let found = consumer.expect_pending(id, PendingState::Waiting, 0).await?;
    let is_same = found.message == sent.message && found.ordering_key == sent.ordering_key;
    expect(
        is_same,
        "the message that was enqueued, unchanged",
        format!("{found:?}"),
    )?;
    consumer.take_only(id, LONG).await.map(drop)
}

async fn twice(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, enqueued again in its transaction, while it waits, and after it is processed"),
        "`enqueue` parks the message although its claim is not New",
    );
    let message = waiting(consumer, id);
    let mut tx = consumer.begin().await?;
    enqueue_in(consumer, &mut tx, &message, Duration::ZERO, Enqueued::New).await?;
    enqueue_in(consumer, &mut tx, &message, HOUR, Enqueued::Duplicate).await?;
    consumer.commit(tx).await?;
    expect_enqueued(enqueue(consumer, &message).await?, Enqueued::Duplicate)?;
    let lease = consumer.take_only(id, LONG).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(PendingState::Running)).await?;
    consumer.commit(tx).await?;
    expect_enqueued(enqueue(consumer, &message).await?, Enqueued::Duplicate)?;
    consumer.expect_not_pending(id).await
}

async fn in_flight(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    for commits in [false, true] {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, enqueued by two transactions at once"),
            "`enqueue` treats an uncommitted message as a duplicate, or both transactions store the message",
        );
        let message = waiting(one, id);
        let other = other.clone();
        let mut tx = one.begin().await?;
        enqueue_in(one, &mut tx, &message, Duration::ZERO, Enqueued::New).await?;
        cx.step("another consumer enqueued it too");
        let mut second = Tasks::start([async move { enqueue(&other, &message).await }]);
        let mut results = second.within(5 * cx.head_start()).await?;
        let is_stored = if commits {
            one.try_commit(tx).await?
        } else {
            one.rollback(tx).await.map(|()| false)?
        };
        results.extend(second.join().await?);
        expect_enqueued(results[0], if is_stored { Enqueued::Duplicate } else { Enqueued::New })?;
        one.take_only(id, LONG).await?;
    }
    Ok(())
}

async fn leased(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, enqueued while a consumer holds a lease on it, and again after the lease ends"),
        "`enqueue` ignores an active lease, or does not replace an expired one",
    );
    let message = waiting(consumer, id);
    let lease = consumer.lease(id, LONG).await?;
    let mut tx = consumer.begin().await?;
    let result = consumer.store.enqueue(&mut tx, &message, Duration::ZERO).await;
    let is_retryable = result.as_ref().is_err_and(inbox_core::Error::is_retryable);
    expect(is_retryable, "a retryable error", format!("{result:?}"))?;
    consumer.rollback(tx).await?;
    consumer.change(Change::Release(lease), true).await?;
    expect_enqueued(enqueue(consumer, &message).await?, Enqueued::New)?;
    consumer.take_only(id, LONG).await.map(drop)
}

fn waiting(consumer: &Consumer, id: MessageId) -> PendingMessage {
    consumer.message(id, PendingState::Waiting)
}

pub(crate) async fn enqueue_in(
    consumer: &Consumer,
    tx: &mut Tx,
    message: &PendingMessage,
    delay: Duration,
    expected: Enqueued,
) -> Check {
    consumer
        .cx
        .step(format!("enqueued message {}, due after {delay:?}", message.message.id));
    expect_enqueued(consumer.store.enqueue(tx, message, delay).await?, expected)
}

/// Enqueues a message in its own transaction, and retries that transaction after retryable errors.
pub(crate) async fn enqueue(consumer: &Consumer, message: &PendingMessage) -> Check<Enqueued> {
    let store = &consumer.store;
    let attempt = || async {
        let mut tx = store.begin().await?;
        let result = store.enqueue(&mut tx, message, Duration::ZERO).await?;
        store.commit(tx).await.map(|()| result)
    };
    consumer.cx.retry(attempt).await
}

fn expect_enqueued(got: Enqueued, expected: Enqueued) -> Check {
    expect(got == expected, format!("{expected:?}"), format!("{got:?}"))
}
