//! Batches that enqueue the same ids in different orders should not deadlock.

use std::time::Duration;

use inbox_core::{Enqueued, PendingState};

use crate::Law;
use crate::context::{Check, Context, Tasks, describe, recommend};
use crate::laws::pending::enqueue::enqueue_in;
use crate::laws::pending::enqueue_batch::try_enqueue_batch;
use crate::laws::required::batches::is_deadlock;
use crate::pending::LONG;

const EXPECTED: &str = "a batch that locks its ids in ascending order";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("enqueue_locks").await?;
    let other = cx.consumer("enqueue_locks").await?;
    cx.case(
        "a transaction that enqueues two ids in ascending order, while another enqueues both as a batch in descending \
         order",
        "`enqueue_batch` locks the ids in batch order instead of ascending order",
    );
    let ids = cx.new_ids(2);
    let [low, high] = [ids[0], ids[1]].map(|id| one.message(id, PendingState::Waiting));
    let mut tx = one.begin().await?;
    enqueue_in(&one, &mut tx, &low, Duration::ZERO, Enqueued::New).await?;
    cx.step("another consumer enqueued the batch");
    let batch = [high.clone(), low];
    let consumer = other.clone();
    let messages = batch.clone();
    let mut competitor = Tasks::start([async move { Ok(try_enqueue_batch(&consumer, &messages).await.map(drop)) }]);
    let mut results = competitor.within(5 * cx.head_start()).await?;

    cx.step(format!("enqueued message {}, and committed", ids[1]));
    let second = one.store.enqueue(&mut tx, &high, Duration::ZERO);
    let Ok(second) = tokio::time::timeout(cx.recommendation_timeout(Law::EnqueueLocks), second).await else {
        return recommend(false, EXPECTED, "two transactions that wait for each other");
    };
    results.push(match second {
        Ok(_) => one.store.commit(tx).await,
        Err(error) => {
            // Ignore rollback errors: the database may already have aborted the transaction.
            let _ = one.store.rollback(tx).await;
            Err(error)
        }
    });
    results.extend(competitor.join().await?);
    cx.retry(|| try_enqueue_batch(&other, &batch)).await?;
    one.take_these(&ids, LONG).await?;
    for error in results.into_iter().filter_map(Result::err) {
        if !error.is_retryable() {
            return Err(error.into());
        }
        recommend(!is_deadlock(cx, &error), EXPECTED, describe(&error))?;
    }
    Ok(())
}
