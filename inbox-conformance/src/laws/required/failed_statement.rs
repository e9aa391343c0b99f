//! Tests a handler that writes an effect, ignores a failed statement and returns `Ok`.
//!
//! Databases differ here: MySQL undoes only the failed statement, PostgreSQL aborts the whole transaction, and Redis
//! runs the other commands. A store may behave in any of these ways, as long as `commit` reports what was stored.

use std::time::Duration;

use inbox_core::{MessageId, Result};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, describe, effect_of, expect};
use crate::erased::Tx;
use crate::gap::Hook;

const RISK: &str = "a message whose handler ignores a failed statement is acked without its effects";

const TRUSTS_COMMIT: &str = "the store trusts the database's reply to COMMIT. After a failed statement, PostgreSQL \
                             turns COMMIT into a rollback and reports success, so the message is acked and lost. Check \
                             that the transaction is intact before committing, for example by releasing a savepoint";

/// The idle timeout for `commit_and_chain`. It is long enough never to expire during the test.
const IDLE_LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
enum Ending {
    Commit,
    CommitAndChain,
}

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("failed statement").await?;
    let other = cx.consumer("failed statement").await?;
    for consumer in one.with_both_methods() {
        for writes_afterwards in [false, true] {
            ignored_failure(&consumer, &other, writes_afterwards, Ending::Commit).await?;
        }
    }
    if one.store.can_begin_early() {
        ignored_failure(&one, &other, false, Ending::CommitAndChain).await?;
    }
    Ok(())
}

async fn fail_statement(consumer: &Consumer, mut tx: Tx) -> Check<Tx> {
    consumer.cx.step("ran a statement that fails, and ignored its error");
    if consumer.store.fixture.fail_statement(&mut tx).await? {
        return Ok(tx);
    }
    consumer.rollback(tx).await?;
    Err(consumer.cx.cannot_verify(Hook::FailStatement, RISK))
}

async fn ignored_failure(consumer: &Consumer, other: &Consumer, writes_afterwards: bool, ending: Ending) -> Check {
    let (cx, id) = (&consumer.cx, consumer.cx.new_id());
    cx.case(
        format!("message {id}, whose handler ignores a failed statement and returns Ok"),
        "the failed statement left a lock or a broken connection behind",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    consumer.write_effect(&mut tx, id).await?;
    let mut tx = fail_statement(consumer, tx).await?;
    let mut written = 1;
    if writes_afterwards {
        // The database may reject statements after the failure, so count only a write that succeeds.
        written += u64::from(consumer.write_effect(&mut tx, id).await.is_ok());
    }
    let result = match ending {
        Ending::Commit => {
            cx.step("called `commit`");
            consumer.store.commit(tx).await
        }
        Ending::CommitAndChain => {
            cx.step("called `commit_and_chain`");
            consumer.store.commit_and_chain(tx, IDLE_LIMIT).await.map(drop)
        }
    };
    expect_stored_as_reported(other, id, written, &result).await?;
    match result {
        Err(error) if !error.may_have_effects() => consumer.expect_new(id).await,
        _ => consumer.expect_new(cx.new_id()).await,
    }
}

async fn expect_stored_as_reported(other: &Consumer, id: MessageId, written: u64, result: &Result<()>) -> Check {
    let cx = &other.cx;
    cx.step("another consumer looked up the record and counted the effects");
    let has_record = other.find(id).await?.is_some();
    let effects = cx.fixture().count_effects(&effect_of(id)).await?;
    let record = if has_record { "a record" } else { "no record" };
    let stored = format!("the database has {record} and {effects} of {written} effect(s)");
    let is_nothing_stored = !has_record && effects == 0;
    match result {
        Ok(()) => expect(
            has_record && effects == written,
            "either Ok with the record and all effects stored, or an error",
            format!("Ok, but {stored}"),
        )
        .because(if is_nothing_stored {
            TRUSTS_COMMIT
        } else {
            "the failed statement undid part of the transaction, and the store committed the rest. Detect the \
             rollback and return an error"
        }),
        Err(error) => expect(
            is_nothing_stored || error.may_have_effects(),
            "nothing stored after an error, unless the error's `may_have_effects()` is true",
            format!("{}, but {stored}", describe(error)),
        )
        .because(
            "the store reports a failure although some writes were stored, so a retry can repeat or skip an effect. \
             Roll everything back, or mark the error with `Error::with_possible_effects`",
        ),
    }
}
