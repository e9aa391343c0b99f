//! Tests that at every isolation level, a claim returns the correct result or a retryable error.

use inbox_core::Delivery;

use crate::consumer::{Consumer, race};
use crate::context::{Check, Context, Tasks};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("isolation").await?;
    let other = cx.consumer("isolation").await?;
    for level in cx.fixture().isolation_levels() {
        for method in 0..2 {
            let [one, other] =
                [&one, &other].map(|consumer| consumer.at_isolation(&level).with_both_methods()[method].clone());
            cx.case(
                format!("4 consumers at once, at isolation level {level:?}"),
                "the claim looks for a record in an old snapshot, and there is no unique key",
            );
            for _ in 0..cx.scale(5, 100) {
                let consumers = [&one, &other, &one, &other].map(Clone::clone);
                race(consumers.to_vec(), cx.new_id()).await?;
            }
            after_its_snapshot(cx, &one, &other, &level).await?;
        }
    }
    Ok(())
}

/// Tests a claim from a stale snapshot: another consumer processes the message after our transaction has taken its
/// snapshot, but before our transaction claims the message.
async fn after_its_snapshot(cx: &Context, one: &Consumer, other: &Consumer, level: &str) -> Check {
    let seen = cx.new_id();
    let id = cx.new_id();
    cx.case(
        format!(
            "message {id}, committed while a transaction at isolation level {level:?} is open, which then claims it"
        ),
        "the claim looks for a record in an old snapshot, or reports the serialization failure with a kind that is not \
         retryable",
    );
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, seen).await?;
    cx.step("another consumer processed the message");
    let mut others = {
        let other = other.clone();
        Tasks::start([async move { other.process(id).await }])
    };
    // Wait only briefly. In a single-writer database, the other consumer is blocked until our transaction ends.
    others.within(3 * cx.head_start()).await?;
    cx.step("claimed the message in the open transaction");
    match one.process_in(tx, Delivery::new(id)).await {
        Err(error) if !error.is_retryable() => return Err(error.into()),
        _ => {}
    }
    others.join().await?;
    cx.expect_effects(id, 1).await
}
