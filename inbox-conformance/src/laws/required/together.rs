//! A record and the effects in its transaction are committed together or not at all.

use inbox_core::Claim;

use super::rollback::poll_at_most;
use crate::consumer::{Consumer, claim_name};
use crate::context::{Check, Context, Tasks, effect_of, expect};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("together").await?;
    let other = cx.consumer("together").await?;
    for consumer in one.with_both_methods() {
        committed(cx, &consumer, &other).await?;
        rolled_back(cx, &consumer, &other).await?;
    }
    cancelled_commit(cx, &one).await
}

async fn committed(cx: &Context, consumer: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in a transaction that also writes an effect"),
        "the claim is written on another connection or commits by itself, so the message is lost if its handler then \
         fails",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    consumer.write_effect(&mut tx, id).await?;
    cx.step("another consumer looked up the record and the effect before the commit");
    let lookup = {
        let other = other.clone();
        async move {
            let record = other.find(id).await?;
            let effects = other.cx.fixture().count_effects(&effect_of(id)).await?;
            Ok((record.is_some(), effects))
        }
    };
    // Wait only briefly for the lookup. If the database blocks readers until the writer commits, there is no result to
    // check.
    let mut lookup = Tasks::start([lookup]);
    for (record, effects) in lookup.within(5 * cx.head_start()).await? {
        expect(!record, "no record", "a record")?;
        expect(effects == 0, "no effect", "an effect")?;
    }
    consumer.commit(tx).await?;
    lookup.join().await?;
    expect_both(cx, other, id, true).await
}

async fn rolled_back(cx: &Context, consumer: &Consumer, other: &Consumer) -> Check {
    for effect_first in [false, true] {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, claimed in a transaction that writes an effect and rolls back"),
            "the claim commits the transaction's earlier writes, or the rollback undoes only the record or only the \
             effect",
        );
        let mut tx = consumer.begin().await?;
        if effect_first {
            consumer.write_effect(&mut tx, id).await?;
        }
        consumer.claim_new(&mut tx, id).await?;
        if !effect_first {
            consumer.write_effect(&mut tx, id).await?;
        }
        consumer.rollback(tx).await?;
        expect_both(cx, other, id, false).await?;
    }
    Ok(())
}

/// Checks that another consumer sees the message's deduplication record and the handler's write if `both` is `true`,
/// and neither of them otherwise.
async fn expect_both(cx: &Context, other: &Consumer, id: inbox_core::MessageId, both: bool) -> Check {
    cx.step("another consumer looked up the record and the effect");
    let record = other.find(id).await?.is_some();
    let expected = if both { "a record" } else { "no record" };
    let got = if record { "a record" } else { "no record" };
    expect(record == both, expected, got)?;
    cx.expect_effects(id, u64::from(both)).await
}

/// Cancels a commit at each await point. The deduplication record and the handler's write must then either both be
/// stored or both be missing.
async fn cancelled_commit(cx: &Context, consumer: &Consumer) -> Check {
    for polls in 1..=40 {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, whose commit is canceled"),
            "the record and the effect are committed in two steps",
        );
        let mut tx = consumer.begin().await?;
        consumer.claim_new(&mut tx, id).await?;
        consumer.write_effect(&mut tx, id).await?;
        cx.step(format!("dropped the future of `commit` after {polls} poll(s)"));
        let finished = poll_at_most(polls, consumer.store.commit(tx)).await.is_some();
        cx.step("processed the message again");
        let claim: Claim = consumer.process(id).await?;
        cx.step(format!("the claim returned {}", claim_name(&claim)));
        cx.expect_effects(id, 1).await?;
        if finished {
            break;
        }
    }
    Ok(())
}
