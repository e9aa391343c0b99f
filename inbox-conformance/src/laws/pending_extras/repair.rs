//! Tests that `repair` replaces the headers and payload of a stored message, unless a consumer is running it. A
//! redelivery must still count as a duplicate afterward.

use std::time::Duration;

use inbox_core::PendingMessage;
use inbox_core::PendingState::{Dead, Running, Waiting};

use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::pending::{Change, LONG, expect_same};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("repair").await?;
    let id = cx.new_id();
    cx.needs_method(consumer.pending()?.repair(&consumer.message(id, Dead)).await)?;
    cx.case(
        format!("message {id}, which becomes a dead letter, is repaired, and is then processed"),
        "`repair` does not compare the token, or parks the message again instead of updating it",
    );
    let queue = [id, cx.new_id()].map(|id| {
        let mut pending = consumer.message(id, Waiting);
        pending.ordering_key = Some("key".into());
        pending
    });
    consumer.park(&queue, Duration::ZERO).await?;
    consumer
        .change(Change::Fail(consumer.take_only(id, LONG).await?, None), true)
        .await?;
    let mut repaired = consumer.expect_pending(id, Dead, 1).await?;
    repaired.message.payload = vec![0, 255, b'\''];
    repaired.message.headers.push("original", "\0 é");
    repair(&consumer, &repaired, true).await?;
    let stored = consumer.expect_pending(id, Waiting, 0).await?;
    expect_same(
        &[(&stored.message.headers, &stored.message.payload)],
        &[(&repaired.message.headers, &repaired.message.payload)],
    )?;
    repaired.state = Waiting;
    repair(&consumer, &repaired, false).await?;
    consumer.expect_duplicate(id).await?;

    let lease = consumer.take_only(id, LONG).await?;
    repair(&consumer, &stored, false).await?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(Running)).await?;
    consumer.commit(tx).await?;
    repair(&consumer, &stored, false).await?;
    consumer.expect_not_pending(id).await
}

async fn repair(consumer: &Consumer, repaired: &PendingMessage, expected: bool) -> Check {
    let store = consumer.pending()?;
    let state = repaired.state;
    let token = repaired.message.token;
    consumer.cx.step(format!(
        "called `repair`, expecting the state {state:?} and the token {token}"
    ));
    let is_repaired = consumer.cx.retry(|| store.repair(repaired)).await?;
    expect(
        is_repaired == expected,
        format!("`repair` to return {expected}"),
        is_repaired,
    )
}
