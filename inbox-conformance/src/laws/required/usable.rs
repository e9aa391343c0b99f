//! Tests that a transaction remains usable after any claim result other than an error.

use inbox_core::{Delivery, MessageId, Result};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks};
use crate::erased::Tx;

const CAUSE: &str = "the claim aborted or ended the transaction, for example through a unique violation, a lock \
                     timeout without a savepoint, or a full rollback";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("usable").await?;
    let other = cx.consumer("usable").await?;
    for (one, other) in one.with_both_methods().iter().zip(other.with_both_methods()) {
        after_duplicate(cx, one).await?;
        after_in_flight(cx, one, other).await?;
    }
    Ok(())
}

async fn after_duplicate(cx: &Context, consumer: &Consumer) -> Check {
    let done = cx.new_id();
    let before = cx.new_id();
    let after = cx.new_id();
    cx.case(
        format!("message {done}, claimed as a duplicate between two new messages in one transaction"),
        CAUSE,
    );
    consumer.process_all(&[done]).await?;
    let mut tx = consumer.begin().await?;
    claim_and_write(consumer, &mut tx, before).await?;
    let _duplicate = consumer.claim(&mut tx, done).await?;
    claim_and_write(consumer, &mut tx, after).await?;
    consumer.commit(tx).await?;
    expect_done(consumer, before).await?;
    expect_done(consumer, after).await
}

async fn after_in_flight(cx: &Context, one: &Consumer, other: Consumer) -> Check {
    let held = cx.new_id();
    let after = cx.new_id();
    cx.case(
        format!(
            "message {held}, claimed while another transaction holds it, followed by message {after} in the same \
             transaction"
        ),
        CAUSE,
    );
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, held).await?;
    cx.step("another consumer claimed the message too");
    let claim = {
        let other = other.clone();
        async move {
            match claim_in_flight(&other, held).await {
                Err(error) if !error.is_retryable() => Err(error.into()),
                claimed => Ok(claimed.unwrap_or_default()),
            }
        }
    };
    // If the store makes the second claim wait instead of returning `InFlight`, there is nothing to check.
    let mut in_flight = Tasks::start([claim]).within(3 * cx.head_start()).await?;
    if let Some(Some(mut tx)) = in_flight.pop() {
        claim_and_write(&other, &mut tx, after).await?;
        other.commit(tx).await?;
        expect_done(&other, after).await?;
    }
    one.rollback(tx).await?;
    one.expect_new(held).await
}

/// Claims a message in a new transaction, and returns that transaction if the result is `InFlight`.
async fn claim_in_flight(consumer: &Consumer, id: MessageId) -> Result<Option<Tx>> {
    let mut tx = consumer.store.begin().await?;
    let claim = consumer.try_claim(&mut tx, Delivery::new(id)).await?;
    Ok(claim.is_in_flight().then_some(tx))
}

async fn claim_and_write(consumer: &Consumer, tx: &mut Tx, id: MessageId) -> Check {
    consumer.claim_new(tx, id).await?;
    consumer.write_effect(tx, id).await
}

async fn expect_done(consumer: &Consumer, id: MessageId) -> Check {
    consumer.expect_duplicate(id).await?;
    consumer.cx.expect_effects(id, 1).await
}
