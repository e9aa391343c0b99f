//! Tests that `enqueue_batch` behaves like one `enqueue` per message, including for large and overlapping batches.

use std::time::{Duration, SystemTime};

use inbox_core::Enqueued::{Duplicate, New};
use inbox_core::for_consumers::Enqueuing;
use inbox_core::{Enqueued, Error, ErrorKind, Message, MessageId, PendingMessage, PendingState, Result};

use super::enqueue::enqueue;
use super::take_batch::drain;
use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, Tasks, describe, expect};
use crate::erased::Tx;
use crate::pending::{Change, HOUR, LONG, expect_same, ids_of};

const NOW: Duration = Duration::ZERO;

type EnqueueResult = std::result::Result<Enqueued, ErrorKind>;

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("enqueue_batch").await?;
    let other = cx.consumer("enqueue_batch").await?;
    with_its_transaction(cx, &one.of_group("transaction")).await?;
    mixed(cx, &one.of_group("mixed")).await?;
    if cx.fixture().cannot(Law::Fingerprint).is_none() {
        mismatch(cx, &one.of_group("mismatch")).await?;
    }
    leased(cx, &one.of_group("leased")).await?;
    overlapping(cx, &one, &other).await?;
    large(cx, &one.of_group("large")).await
}

async fn with_its_transaction(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "an empty batch, and a batch that is first rolled back and then committed",
        "`enqueue_batch` writes outside the transaction, or mixes up the fields or delays of its messages",
    );
    let mut sent = consumer.messages(&[Some("customer 'ü'"), None, Some("other")]);
    sent[0].message.original_id = "invoice-17".into();
    sent[0].message.subject = "invoices".into();
    sent[0].message.payload = (0..=255).collect();
    sent[1].message.origin = "billing".into();
    sent[1].message.headers.push("Signature", [0, 255]);
    sent[2].message.payload.clear();
    sent[2].message.published_at = Some(SystemTime::UNIX_EPOCH + LONG);
    let batch = [(&sent[0], NOW), (&sent[1], HOUR), (&sent[2], NOW)];
    let mut tx = consumer.begin().await?;
    enqueue_batch(consumer, &mut tx, &[], &[]).await?;
    enqueue_batch(consumer, &mut tx, &batch, &[Ok(New); 3]).await?;
    consumer.rollback(tx).await?;
    consumer.expect_not_pending(sent[0].message.id).await?;
    consumer.expect_records(&ids_of(&sent), 0).await?;

    let mut tx = consumer.begin().await?;
    enqueue_batch(consumer, &mut tx, &batch, &[Ok(New); 3]).await?;
    consumer.commit(tx).await?;
    for sent in &sent {
        let found = consumer
            .expect_pending(sent.message.id, PendingState::Waiting, 0)
            .await?;
        expect_same(
            &[(&found.message, &found.ordering_key)],
            &[(&sent.message, &sent.ordering_key)],
        )?;
    }
    consumer
        .take_these(&[sent[0].message.id, sent[2].message.id], LONG)
        .await
        .map(drop)
}

async fn mixed(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "two batches with one ordering key and unsorted ids, some of which are already processed, waiting or enqueued",
        "`enqueue_batch` returns or queues the messages in id order instead of batch order",
    );
    let count = cx.clamp_batch(9).max(4);
    let messages = consumer.messages(&vec![Some("a"); count]);
    let mut ids = ids_of(&messages);
    let processed = 1;
    let waiting = count / 2;
    let repeated = count * 3 / 4;
    consumer.process_all(&[ids[processed]]).await?;
    enqueue(consumer, &messages[waiting]).await?;
    let batch = due(&messages);
    let mut expected = vec![Ok(New); count];
    expected[processed] = Ok(Duplicate);
    expected[waiting] = Ok(Duplicate);
    let mut tx = consumer.begin().await?;
    enqueue_batch(consumer, &mut tx, &batch[..=repeated], &expected[..=repeated]).await?;
    expected[repeated] = Ok(Duplicate);
    enqueue_batch(consumer, &mut tx, &batch[repeated..], &expected[repeated..]).await?;
    consumer.commit(tx).await?;
    ids.remove(processed);
    ids[..waiting].rotate_right(1);
    drain(consumer, &ids).await
}

async fn mismatch(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a batch that reuses one id for a different payload",
        "`enqueue_batch` does not store or compare fingerprints, or a mismatch aborts the batch or its transaction",
    );
    let [same, changed, before, after, later] = [(); 5].map(|()| cx.new_id());
    let checked = |id: MessageId, payload: &str| {
        let mut message = Enqueuing::new(Message::new(id, payload).into(), consumer.group.clone());
        message.pending.ordering_key = Some("a".into());
        message.pending
    };
    let first = [checked(same, "old"), checked(changed, "old")];
    let mut tx = consumer.begin().await?;
    enqueue_batch(consumer, &mut tx, &due(&first), &[Ok(New); 2]).await?;
    consumer.commit(tx).await?;

    let second = [
        checked(before, ""),
        checked(changed, "new"),
        checked(same, "old"),
        checked(after, ""),
    ];
    let mismatch = Err(ErrorKind::PayloadMismatch);
    let mut tx = consumer.begin().await?;
    enqueue_batch(
        consumer,
        &mut tx,
        &due(&second),
        &[Ok(New), mismatch, Ok(Duplicate), Ok(New)],
    )
    .await?;
    let third = [checked(later, ""), checked(after, "new")];
    enqueue_batch(consumer, &mut tx, &due(&third), &[Ok(New), mismatch]).await?;
    consumer.write_effect(&mut tx, later).await?;
    consumer.commit(tx).await?;
    cx.expect_effects(later, 1).await?;
    let kept = consumer.expect_pending(changed, PendingState::Waiting, 0).await?;
    expect_same(&kept.message.payload, b"old")?;
    drain(consumer, &[same, changed, before, after, later]).await
}

async fn leased(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a batch with a message that a consumer has leased, and that batch again after the lease ends",
        "`enqueue` ignores an active lease, or does not replace an expired one",
    );
    let messages = consumer.messages(&[Some("a"); 3]);
    let lease = consumer.lease(messages[1].message.id, LONG).await?;
    let mut tx = consumer.begin().await?;
    cx.step("enqueued the batch");
    let results = consumer.store.enqueue_batch(&mut tx, &due(&messages)).await;
    expect(
        results.as_ref().is_err_and(Error::is_retryable),
        "a retryable error",
        format!("{results:?}"),
    )?;
    consumer.rollback(tx).await?;
    consumer.change(Change::Release(lease), true).await?;
    let mut tx = consumer.begin().await?;
    enqueue_batch(consumer, &mut tx, &due(&messages), &[Ok(New); 3]).await?;
    consumer.commit(tx).await?;
    drain(consumer, &ids_of(&messages)).await
}

async fn overlapping(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "two transactions that enqueue overlapping batches at once",
        "`enqueue` treats an uncommitted message as a duplicate, or both transactions store the message",
    );
    let rounds = cx.scale(3, 100);
    let shared = cx.clamp_batch(10) / 2;
    for _ in 0..rounds {
        // Use ascending ids to avoid deadlocks, because the default `enqueue_batch` takes locks in batch order.
        let ids = cx.new_ids(3 * shared);
        let messages: Vec<_> = ids.iter().map(|id| one.message(*id, PendingState::Waiting)).collect();
        let tasks = [(one, &messages[..2 * shared]), (other, &messages[shared..])].map(|(consumer, batch)| {
            let consumer = consumer.clone();
            let batch = batch.to_vec();
            async move { consumer.cx.retry(|| try_enqueue_batch(&consumer, &batch)).await }
        });
        let results = Tasks::start(tasks).join().await?.concat();
        let new = results.iter().filter(|result| **result == Ok(New)).count();
        expect(new == ids.len(), "exactly one New for each id", format!("{results:?}"))?;
    }
    expect_waiting(one, 3 * shared * rounds).await
}

async fn large(cx: &Context, consumer: &Consumer) -> Check {
    let count = cx.clamp_batch(cx.scale(1_100, 20_000));
    let gap = count.div_ceil(2).min(100);
    cx.case(
        format!("a batch of {count} messages, in which one of every {gap} is due and has the shared ordering key"),
        "the statement exceeds a database limit, or the store splits the batch and stores the chunks out of order",
    );
    let keys: Vec<_> = (0..count)
        .map(|index| (index % gap == gap - 1).then_some("a"))
        .collect();
    let messages = consumer.messages(&keys);
    let delay = |message: &PendingMessage| if message.ordering_key.is_some() { NOW } else { HOUR };
    let batch: Vec<_> = messages.iter().map(|message| (message, delay(message))).collect();
    let mut tx = consumer.begin().await?;
    cx.step("enqueued the batch");
    let results = match consumer.store.enqueue_batch(&mut tx, &batch).await {
        // A store may reject the batch if it exceeds the database's transaction size limit.
        Err(error) if error.kind() == ErrorKind::InvalidInput => return consumer.rollback(tx).await,
        results => results.map_err(|error| Problem::new("no error", describe(&error)))?,
    };
    let new = results.iter().filter(|result| matches!(result, Ok(New))).count();
    expect_same(&[results.len(), new], &[count; 2])?;
    consumer.commit(tx).await?;
    expect_waiting(consumer, count).await?;
    let keyed: Vec<MessageId> = ids_of(&messages).into_iter().skip(gap - 1).step_by(gap).collect();
    drain(consumer, &keyed).await
}

async fn expect_waiting(consumer: &Consumer, count: usize) -> Check {
    let store = consumer.pending()?;
    let waiting = consumer
        .cx
        .retry(|| store.count_pending(&consumer.group))
        .await?
        .waiting;
    expect(waiting == count as u64, format!("{count} waiting messages"), waiting)
}

pub(super) fn due(messages: &[PendingMessage]) -> Vec<(&PendingMessage, Duration)> {
    messages.iter().map(|message| (message, NOW)).collect()
}

fn kinds(results: Vec<Result<Enqueued>>) -> Vec<EnqueueResult> {
    results
        .into_iter()
        .map(|result| result.map_err(|error| error.kind()))
        .collect()
}

async fn enqueue_batch(
    consumer: &Consumer,
    tx: &mut Tx,
    batch: &[(&PendingMessage, Duration)],
    expected: &[EnqueueResult],
) -> Check {
    consumer
        .cx
        .step(format!("enqueued a batch of {} messages", batch.len()));
    expect_same(&kinds(consumer.store.enqueue_batch(tx, batch).await?), expected)
}

/// Enqueues messages without a delay in a new transaction and commits it. Does not retry.
pub(crate) async fn try_enqueue_batch(consumer: &Consumer, messages: &[PendingMessage]) -> Result<Vec<EnqueueResult>> {
    let store = &consumer.store;
    let mut tx = store.begin().await?;
    let results = store.enqueue_batch(&mut tx, &due(messages)).await?;
    tokio::task::yield_now().await;
    store.commit(tx).await.map(|()| kinds(results))
}
