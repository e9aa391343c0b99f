//! A repair replaces the content of a message that nobody holds, and keeps its record.

use std::time::Duration;

use inbox_core::PendingMessage;
use inbox_core::PendingState::{Dead, Running, Waiting};

use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::pending::{Change, LONG, expect_same};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("repair").await?;
    let id = cx.new_id();
    cx.needs_method(one.pending()?.repair(&one.message(id, Dead)).await)?;
    cx.case(
        format!("message {id}, which dies, is repaired, and is processed"),
        "the token is not compared, or the message is parked again",
    );
    let queue = [id, cx.new_id()].map(|id| {
        let mut pending = one.message(id, Waiting);
        pending.ordering_key = Some("key".into());
        pending
    });
    one.park(&queue, Duration::ZERO).await?;
    one.change(Change::Fail(one.take_only(id, LONG).await?, None), true)
        .await?;
    let mut repaired = one.expect_pending(id, Dead, 1).await?;
    repaired.message.payload = vec![0, 255, b'\''];
    repaired.message.headers.push("original", "\0 é");
    repair(&one, &repaired, true).await?;
    let stored = one.expect_pending(id, Waiting, 0).await?;
    expect_same(
        &[(&stored.message.headers, &stored.message.payload)],
        &[(&repaired.message.headers, &repaired.message.payload)],
    )?;
    repaired.state = Waiting;
    repair(&one, &repaired, false).await?;
    one.expect_duplicate(id).await?;

    let lease = one.take_only(id, LONG).await?;
    repair(&one, &stored, false).await?;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, lease, Some(Running)).await?;
    one.commit(tx).await?;
    repair(&one, &stored, false).await?;
    one.expect_not_pending(id).await
}

async fn repair(one: &Consumer, repaired: &PendingMessage, answer: bool) -> Check {
    let store = one.pending()?;
    let state = repaired.state;
    let token = repaired.message.token;
    one.cx
        .step(format!("repaired it if it is {state:?} with token {token}"));
    let is_repaired = one.cx.retry(|| store.repair(repaired)).await?;
    expect(is_repaired == answer, answer.to_string(), is_repaired)
}
