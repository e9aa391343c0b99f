//! Tests that when a handler ends its own transaction, the outcome that the store reports matches what was stored.
//! Consumers rely on that report to decide whether to ack.

use inbox_core::EarlyEnd;

use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, UNKNOWN_CAUSE, effect_of, expect};
use crate::gap::Hook;

const RISK: &str = "after a handler's own COMMIT or ROLLBACK, a message is lost or its effect is repeated";

pub(super) const NOT_NOTICED: &str = "the store does not notice that the handler has ended its transaction, so later \
                                      writes are no longer atomic with the record. Set a savepoint in `begin`, and \
                                      check that it still exists in `commit` and `rollback`";

const WRONG_EARLY_END: &str = "the `EarlyEnd` in the store's error does not match what was stored, which loses the \
                               message or repeats its effect. Without proof, use `Error::with_possible_effects`";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("early end").await?;
    let other = cx.consumer("early end").await?;
    for commits in [true, false] {
        for writes_afterwards in [false, true] {
            ended(cx, &one, &other, commits, writes_afterwards).await?;
        }
    }
    Ok(())
}

async fn ended(cx: &Context, consumer: &Consumer, other: &Consumer, commits: bool, writes_afterwards: bool) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, whose handler ends the transaction itself"),
        UNKNOWN_CAUSE,
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    consumer.write_effect(&mut tx, id).await?;
    cx.step("ended the transaction with the handler's own statement, such as COMMIT");
    if !consumer.store.fixture.end_in_handler(&mut tx).await? {
        consumer.rollback(tx).await?;
        return Err(cx.cannot_verify(Hook::EndInHandler, RISK));
    }
    let mut written = 1;
    if writes_afterwards {
        // The store may reject a write after the transaction has ended, so count only a write that succeeds.
        written += u64::from(consumer.write_effect(&mut tx, id).await.is_ok());
    }
    let ended = if commits {
        cx.step("called `commit`");
        consumer.store.commit(tx).await
    } else {
        cx.step("called `rollback`");
        consumer.store.rollback(tx).await
    };
    let Err(error) = ended else {
        return Err(Problem::new("an `ErrorKind::TransactionEnded` error", "Ok").because(NOT_NOTICED));
    };
    // The handler ended the transaction itself, and the error may say whether by commit or by rollback. A store need
    // not know, and then there is nothing more to check.
    let Some(end) = error.early_end() else { return Ok(()) };

    cx.step(format!(
        "the store reported `EarlyEnd::{end:?}`; another consumer looked up the record and counted the effects"
    ));
    cx.log().likely_cause = WRONG_EARLY_END.into();
    let has_record = other.find(id).await?.is_some();
    let describe = |has_record| if has_record { "a record" } else { "no record" };
    expect(
        has_record == end.stores_claims(),
        describe(end.stores_claims()),
        describe(has_record),
    )?;
    let effects = cx.fixture().count_effects(&effect_of(id)).await?;
    match end {
        EarlyEnd::RolledBack => expect(effects == 0, "no effect", effects),
        EarlyEnd::Committed => expect(effects == written, format!("{written} effect(s)"), effects),
        _ => Ok(()),
    }
}
