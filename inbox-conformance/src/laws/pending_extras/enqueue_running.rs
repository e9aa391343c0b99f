//! Tests that enqueuing the id of a running message returns `Duplicate`, preferably without waiting for that message's
//! handler.

use inbox_core::{Enqueued, PendingState};

use crate::Law;
use crate::context::{Check, Context, Tasks, recommend};
use crate::laws::pending::enqueue::enqueue;
use crate::laws::pending::enqueue_batch::try_enqueue_batch;
use crate::pending::{LONG, expect_same};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("enqueue_running").await?;
    let other = cx.consumer("enqueue_running").await?;
    for in_batch in [false, true] {
        let messages = one.messages(&[Some("a")]);
        let id = messages[0].message.id;
        cx.case(
            format!("message {id}, enqueued again while an open transaction has settled it"),
            "`enqueue` waits for a lock that `settle_batch` holds, or misses the existing record",
        );
        enqueue(&one, &messages[0]).await?;
        let lease = one.take_only(id, LONG).await?;
        let mut tx = one.begin().await?;
        one.settle(&mut tx, lease, Some(PendingState::Running)).await?;
        let method = if in_batch { "enqueue_batch" } else { "enqueue" };
        cx.step(format!("another consumer enqueued the message with `{method}`"));
        let other = other.clone();
        let mut competitor = Tasks::start([async move {
            if in_batch {
                other.cx.retry(|| try_enqueue_batch(&other, &messages)).await
            } else {
                Ok(vec![Ok(enqueue(&other, &messages[0]).await?)])
            }
        }]);
        let mut results = competitor
            .within(cx.recommendation_timeout(Law::EnqueueRunning))
            .await?;
        let has_waited = results.is_empty();
        if !one.try_commit(tx).await? {
            one.settle_all(&[lease]).await?;
        }
        results.extend(competitor.join().await?);
        expect_same(&results.concat(), &[Ok(Enqueued::Duplicate)])?;
        one.expect_not_pending(id).await?;
        recommend(
            !has_waited,
            "Duplicate without waiting",
            "Duplicate only after the handler had committed",
        )?;
    }
    Ok(())
}
