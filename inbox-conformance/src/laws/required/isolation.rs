//! Tests that at every isolation level, a claim returns the correct result or a retryable error.

use inbox_core::Delivery;

use crate::consumer::{Consumer, race};
use crate::context::{Check, Context, Tasks};
use crate::fixture::UNNAMED_LEVEL;
use crate::gap::{Hook, detect_default};

const RISK: &str = "at another isolation level, a claim misses a record and the effect is repeated";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("isolation").await?;
    let other = cx.consumer("isolation").await?;
    let levels = cx.fixture().isolation_levels();
    note_gaps(cx, &one, &levels).await?;
    for level in levels {
        for method in 0..2 {
            let [one, other] =
                [&one, &other].map(|consumer| consumer.at_isolation(&level).with_both_methods()[method].clone());
            cx.case(
                format!("4 consumers that process one message at once, at isolation level {level:?}"),
                "`try_claim` checks for a record in an old snapshot, and no unique key prevents a second insert",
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

async fn note_gaps(cx: &Context, consumer: &Consumer, levels: &[String]) -> Check {
    if levels.is_empty() || levels == [UNNAMED_LEVEL] {
        cx.note_gap(Hook::IsolationLevels, RISK);
    } else if let [first, _, ..] = levels {
        let (tx, ignores_level) = detect_default(consumer.at_isolation(first).begin()).await;
        consumer.rollback(tx?).await?;
        if ignores_level {
            cx.note_gap(Hook::BeginAt, RISK);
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
            "message {id}, which another consumer commits after a transaction at isolation level {level:?} has started"
        ),
        "`try_claim` checks for a record in an old snapshot, or reports a serialization failure with an error kind \
         that is not retryable",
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
