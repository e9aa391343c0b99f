//! Tests that a batch claim returns its results in input order, and that large and overlapping batches work.

use inbox_core::{Claim, Delivery, Error, ErrorKind, MessageId};

use crate::consumer::{Consumer, claim_name, expect_claims};
use crate::context::{Check, Context, Problem, Tasks, describe, expect};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("batches").await?;
    let other = cx.consumer("batches").await?;
    empty(cx, &one).await?;
    mixed(cx, &one).await?;
    large(cx, &one).await?;
    overlapping(cx, &one, &other).await
}

async fn empty(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "an empty batch",
        "`try_claim_batch` builds an invalid statement for an empty batch; return early instead",
    );
    let mut tx = consumer.begin().await?;
    let claims = consumer.claim_batch(&mut tx, &[]).await?;
    expect_claims(&claims, [])?;
    consumer.commit(tx).await
}

async fn mixed(cx: &Context, consumer: &Consumer) -> Check {
    let ids = cx.new_ids(cx.clamp_batch(20));
    cx.case(
        format!(
            "a batch of {} messages, every third of which was processed before",
            ids.len()
        ),
        "`try_claim_batch` returns its results in the database's order instead of batch order, so the wrong messages \
         are skipped",
    );
    let done: Vec<MessageId> = ids.iter().copied().step_by(3).collect();
    consumer.process_all(&done).await?;
    let mut tx = consumer.begin().await?;
    let claims = consumer.claim_batch(&mut tx, &ids).await?;
    expect_claims(
        &claims,
        (0..ids.len()).map(|index| if index % 3 == 0 { "Duplicate" } else { "New" }),
    )?;
    consumer.commit(tx).await?;
    let mut tx = consumer.begin().await?;
    let claims = consumer.claim_batch(&mut tx, &ids).await?;
    expect_claims(&claims, vec!["Duplicate"; ids.len()])?;
    consumer.rollback(tx).await
}

async fn large(cx: &Context, consumer: &Consumer) -> Check {
    let ids = cx.new_ids(cx.clamp_batch(cx.scale(5_000, 50_000)));
    cx.case(
        format!("a batch of {} messages", ids.len()),
        "the statement exceeds a database limit, such as the number of parameters; split the batch, or reject it with \
         `InvalidInput`",
    );
    let batch: Vec<Delivery> = ids.iter().copied().map(Delivery::new).collect();
    for expected in ["New", "Duplicate"] {
        let mut tx = consumer.begin().await?;
        cx.step("claimed the batch");
        let claims = match consumer.store.try_claim_batch(&mut tx, &consumer.group, &batch).await {
            // A store may reject an oversized batch. `Inbox::process_batch` responds by splitting it.
            Err(error) if error.kind() == ErrorKind::InvalidInput => return consumer.rollback(tx).await,
            claims => claims.map_err(|error| Problem::new("no error", describe(&error)))?,
        };
        let wrong = claims.iter().filter(|claim| claim_name(claim) != expected).count();
        expect(
            wrong == 0,
            format!("{expected} for every message"),
            format!("a different result for {wrong} messages"),
        )?;
        consumer.commit(tx).await?;
    }
    Ok(())
}

/// Two consumers process the same batch at the same time.
async fn overlapping(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        format!(
            "two consumers that process the same batches of {} messages at once",
            cx.clamp_batch(30)
        ),
        "`try_claim_batch` does not lock the ids in batch order, or checks for records and then inserts them",
    );
    for _ in 0..cx.scale(10, 300) {
        let ids = cx.new_ids(cx.clamp_batch(30));
        let tasks = [one, other].map(|consumer| process_batch(consumer.clone(), ids.clone()));
        let committed: usize = Tasks::start(tasks).join().await?.into_iter().sum();
        expect(
            committed == ids.len(),
            "each message to be committed by exactly one of the two consumers",
            format!("{committed} commits"),
        )?;
    }
    Ok(())
}

/// Processes a batch, retrying the messages that are in flight elsewhere. Returns how many messages were new.
async fn process_batch(consumer: Consumer, mut ids: Vec<MessageId>) -> Check<usize> {
    let mut committed = 0;
    while !ids.is_empty() {
        match try_batch(&consumer, &ids).await {
            Ok(claims) => {
                committed += claims.iter().filter(|claim| claim.is_new()).count();
                let mut claims = claims.iter();
                ids.retain(|_| claims.next().is_some_and(Claim::is_in_flight));
            }
            // A deadlock fails the test even though it is retryable, because databases take about a second to resolve
            // one.
            Err(error) if !error.is_retryable() || is_deadlock(&consumer.cx, &error) => {
                return Err(Problem::new(
                    "claim results or a retryable error, but no deadlock",
                    describe(&error),
                ));
            }
            Err(error) => consumer.cx.backoff_after(describe(&error)).await,
        }
    }
    Ok(committed)
}

pub(crate) fn is_deadlock(cx: &Context, error: &Error) -> bool {
    !cx.fixture().reports_conflicts_as_deadlocks() && format!("{error:#}").to_lowercase().contains("deadlock")
}

async fn try_batch(consumer: &Consumer, ids: &[MessageId]) -> Result<Vec<Claim>, Error> {
    let mut tx = consumer.store.begin().await?;
    let claims = consumer.try_claim_batch(&mut tx, ids).await?;
    tokio::task::yield_now().await;
    consumer.store.commit(tx).await?;
    Ok(claims)
}
