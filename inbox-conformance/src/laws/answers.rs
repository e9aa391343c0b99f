//! Tests that a stored answer (a handler's saved result) is committed and deleted together with its record.

use std::time::Duration;

use inbox_core::{MessageId, Purge};

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};

pub(super) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("answers").await?;
    cx.needs_method(consumer.store.find_answer(&consumer.key(cx.new_id())).await)?;
    let other = cx.consumer("answers").await?;
    let large = (0..1 << 20).map(|position: u32| position.to_le_bytes()[0]).collect();
    for answer in [b"created \0\xff\xfe".to_vec(), Vec::new(), large] {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, with a stored answer of {} bytes", answer.len()),
            "the answer column holds text instead of bytes, is too small, or treats an empty answer as NULL",
        );
        let mut tx = consumer.begin().await?;
        consumer.claim_new(&mut tx, id).await?;
        write(&consumer, &mut tx, id, b"replaced").await?;
        write(&consumer, &mut tx, id, &answer).await?;
        consumer.commit(tx).await?;
        expect_answer(&other, id, Some(&answer)).await?;
        expect_answer(&other.of_group("others"), id, None)
            .await
            .because("the answer is stored or read by message id alone, without the group")?;
    }
    rolled_back(cx, &consumer).await?;
    earlier_record(cx, &consumer).await?;
    deleted(cx, &consumer).await
}

async fn rolled_back(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, rolled back and processed again"),
        "`write_answer` writes outside the caller's transaction",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    write(consumer, &mut tx, id, b"undone").await?;
    consumer.rollback(tx).await?;
    expect_answer(consumer, id, None).await?;
    consumer.process_all(&[id]).await?;
    expect_answer(consumer, id, None).await
}

async fn earlier_record(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, whose record an earlier transaction wrote"),
        "`write_answer` works only in the transaction that claims the message, or changes the rest of the record",
    );
    let _new = consumer.process(id.with_payload("payload")).await?;
    let before = consumer.find(id).await?;
    for answer in [&b"first"[..], b"second"] {
        let mut tx = consumer.begin().await?;
        write(consumer, &mut tx, id, answer).await?;
        consumer.commit(tx).await?;
        expect_answer(consumer, id, Some(answer)).await?;
    }
    let [before, after] = [before, consumer.find(id).await?].map(|record| record.map(|record| record.fingerprint));
    expect(
        after == before,
        format!("a record with the fingerprint {before:?}"),
        format!("{after:?}"),
    )
}

async fn deleted(cx: &Context, consumer: &Consumer) -> Check {
    let [forgotten, purged] = [(); 2].map(|()| cx.new_id());
    cx.case(
        "two stored answers, whose records are deleted by `forget` and by a purge",
        "deleting a record leaves its answer behind, so a later run of the message returns a stale answer",
    );
    for id in [forgotten, purged] {
        let mut tx = consumer.begin().await?;
        consumer.claim_new(&mut tx, id).await?;
        write(consumer, &mut tx, id, b"old").await?;
        consumer.commit(tx).await?;
    }
    consumer.forget(forgotten, true).await?;
    consumer.process_all(&[forgotten]).await?;
    expect_answer(consumer, forgotten, None).await?;
    if cx.fixture().cannot(Law::Purge).is_some() {
        return Ok(());
    }
    // Let the clock tick past the record's timestamp before purging. Some stores have only millisecond resolution.
    tokio::time::sleep(Duration::from_millis(2)).await;
    cx.step("purged all records of the group");
    let mut purge = Purge::everything().of_group(consumer.group.clone());
    while consumer.purge_step(&mut purge).await?.more {}
    consumer.process_all(&[purged]).await?;
    expect_answer(consumer, purged, None).await
}

async fn write(consumer: &Consumer, tx: &mut crate::erased::Tx, id: MessageId, answer: &[u8]) -> Check {
    consumer
        .cx
        .step(format!("wrote an answer of {} bytes to message {id}", answer.len()));
    Ok(consumer.store.write_answer(tx, &consumer.key(id), answer).await?)
}

pub(super) async fn expect_answer(consumer: &Consumer, id: MessageId, answer: Option<&[u8]>) -> Check {
    let key = consumer.key(id);
    consumer.cx.step(format!("looked up the stored answer of {key}"));
    let found = consumer.cx.retry(|| consumer.store.find_answer(&key)).await?;
    let show = |answer: Option<&[u8]>| match answer {
        None => "no answer".into(),
        Some(answer) if answer.len() > 64 => format!("an answer of {} bytes", answer.len()),
        Some(answer) => format!("the answer \"{}\"", answer.escape_ascii()),
    };
    expect(found.as_deref() == answer, show(answer), show(found.as_deref()))
}
