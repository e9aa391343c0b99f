//! Tests a caller that ignores a failed enqueue and commits anyway.
//!
//! An enqueue writes both a deduplication record and the message. If only the record were committed, enqueuing again
//! would count as a duplicate, and the message would be lost. The commit should either fail or store both or neither.

use std::time::Duration;

use inbox_core::PendingState;

use crate::context::{Check, Context, expect, recommend};
use crate::laws::pending::enqueue::enqueue;
use crate::pending::{Change, LONG, ids_of};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("enqueue_failed").await?;
    for (method, count) in [("enqueue", 1), ("enqueue_batch", 3)] {
        cx.case(
            format!(
                "a call of `{method}` that fails because the message is leased, followed by another enqueue and a \
                 commit"
            ),
            "the record stays in the transaction although its message was not parked, and `commit` does not check \
             `unfinished_enqueues`",
        );
        let consumer = consumer.of_group(method);
        let store = &consumer.store;
        let mut messages = consumer.messages(&vec![None; count]);
        let lease = consumer.lease(messages[count / 2].message.id, LONG).await?;
        let mut tx = consumer.begin().await?;
        cx.step(format!("called `{method}`, and ignored its error"));
        let batch: Vec<_> = messages.iter().map(|message| (message, Duration::ZERO)).collect();
        let result = match batch[..] {
            [(message, delay)] => store.enqueue(&mut tx, message, delay).await.map(drop),
            _ => store.enqueue_batch(&mut tx, &batch).await.map(drop),
        };
        expect(result.is_err(), "an error", "none")?;
        cx.step("enqueued another message, and tried to commit");
        messages.push(consumer.message(cx.new_id(), PendingState::Waiting));
        let _ = store.enqueue(&mut tx, &messages[count], Duration::ZERO).await;
        let _ = store.commit(tx).await;

        for id in ids_of(&messages) {
            let row = consumer.find_pending(id).await?;
            let is_waiting = row.is_some_and(|row| row.state == PendingState::Waiting);
            let is_whole = consumer.find(id).await?.is_some() == is_waiting;
            let expected = "no record without its message, and no message without its record";
            recommend(is_whole, expected, format!("only one of the two for message {id}"))?;
        }
        consumer.change(Change::Release(lease), true).await?;
        for message in &messages {
            enqueue(&consumer, message).await?;
            consumer
                .expect_pending(message.message.id, PendingState::Waiting, 0)
                .await?;
        }
    }
    Ok(())
}
