//! If a transaction ends without a commit, its claims are undone, and the messages are new again.

use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::task::Poll;

use inbox_core::{Delivery, ErrorKind};

use super::early_end::NOT_NOTICED;
use crate::Law;
use crate::applicability::{can_test, is_embedded};
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, describe};
use crate::erased::Tx;
use crate::gap::{Hook, detect_default};

/// An upper bound on the number of polls that any store call needs to finish.
const MAX_POLLS: usize = 40;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("rollback").await?;
    for consumer in consumer.with_both_methods() {
        for ending in ["rolled back", "dropped", "disconnected"] {
            ended(cx, &consumer, ending).await?;
        }
        cancelled_claim(cx, &consumer).await?;
        cancelled_while_waiting(cx, &consumer).await?;
    }
    cancelled_begin(cx, &consumer).await?;
    dropped_after_its_store(cx, &consumer).await?;
    ended_by_the_handler(cx, &consumer).await
}

async fn ended(cx: &Context, consumer: &Consumer, ending: &str) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in a transaction that is {ending}"),
        "the claim is written outside the transaction, dropping the transaction commits it, or a cache or lock \
         outlives the transaction",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    consumer.write_effect(&mut tx, id).await?;
    cx.step(format!("the transaction was {ending}"));
    match ending {
        "rolled back" => consumer.store.rollback(tx).await?,
        "dropped" => drop(tx),
        _ => sever(cx, consumer, tx).await?,
    }
    consumer.expect_new(id).await
}

async fn sever(cx: &Context, consumer: &Consumer, tx: Tx) -> Check {
    let (severed, was_only_dropped) = detect_default(consumer.store.fixture.sever(tx)).await;
    severed?;
    // The `network` test also breaks connections, so `sever` matters only if that test is unverified.
    let is_network_unverified = can_test(Law::Network, cx) && cx.fixture().server_address().is_none();
    if was_only_dropped && is_network_unverified && !is_embedded(cx).await? {
        cx.note_gap(
            Hook::Sever,
            "a claim survives a lost connection, so its message is never processed",
        );
    }
    Ok(())
}

/// Tests cancel safety by dropping a claim's future after one poll, then after two polls, and so on.
async fn cancelled_claim(cx: &Context, consumer: &Consumer) -> Check {
    for polls in 1..=MAX_POLLS {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, whose claim is canceled"),
            "dropping a claim's future leaves a lock or a running statement behind",
        );
        let mut tx = consumer.begin().await?;
        cx.step(format!("dropped the claim's future after {polls} poll(s)"));
        let finished = poll_at_most(polls, consumer.try_claim(&mut tx, Delivery::new(id)))
            .await
            .is_some();
        drop(tx);
        consumer.expect_new(id).await?;
        if finished {
            break;
        }
    }
    Ok(())
}

/// Tests cancel safety by dropping a claim while it may be waiting for another transaction's lock.
async fn cancelled_while_waiting(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed while a second consumer waits for it and is then canceled"),
        "a claim that is dropped while it waits stays in the lock's queue, or acquires the lock later",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, id).await?;
    cx.step("another consumer started to claim the message, and its future was dropped");
    let waiting = async {
        let mut tx = consumer.store.begin().await?;
        let _claim = consumer.try_claim(&mut tx, Delivery::new(id)).await?;
        pending::<inbox_core::Result<()>>().await
    };
    let _ = tokio::time::timeout(cx.head_start(), waiting).await;
    consumer.rollback(tx).await?;
    consumer.expect_new(id).await
}

async fn cancelled_begin(cx: &Context, consumer: &Consumer) -> Check {
    for polls in 1..=MAX_POLLS {
        cx.case(
            "a call of `begin` that is canceled",
            "a canceled `begin` returns its connection to the pool with an open transaction, so later work on it is \
             never committed",
        );
        cx.step(format!("dropped the future of `begin` after {polls} poll(s)"));
        let finished = poll_at_most(polls, consumer.store.begin()).await.is_some();
        consumer.expect_new(cx.new_id()).await?;
        if finished {
            break;
        }
    }
    Ok(())
}

async fn dropped_after_its_store(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in a transaction that is dropped after its store"),
        "a dropped transaction only rolls back while its store still exists",
    );
    let leaving = cx.consumer("rollback").await?;
    let mut tx = leaving.begin().await?;
    leaving.claim_new(&mut tx, id).await?;
    cx.step("dropped the store, then the transaction");
    drop(leaving);
    drop(tx);
    consumer.expect_new(id).await
}

/// Checks that `commit` and `rollback` return `TransactionEnded` if the handler has already run its own `COMMIT`.
async fn ended_by_the_handler(cx: &Context, consumer: &Consumer) -> Check {
    for commit in [true, false] {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, whose handler ends the transaction itself"),
            NOT_NOTICED,
        );
        let mut tx = consumer.begin().await?;
        consumer.claim_new(&mut tx, id).await?;
        cx.step("ended the transaction with the handler's own statement, such as COMMIT");
        if !consumer.store.fixture.end_in_handler(&mut tx).await? {
            if can_test(Law::EarlyEnd, cx) {
                cx.note_gap(Hook::EndInHandler, "a handler's own COMMIT or ROLLBACK goes unnoticed");
            }
            return consumer.rollback(tx).await;
        }
        let ended = if commit {
            cx.step("called `commit`");
            consumer.store.commit(tx).await
        } else {
            cx.step("called `rollback`");
            consumer.store.rollback(tx).await
        };
        let expected = "an `ErrorKind::TransactionEnded` error";
        match ended {
            Err(error) if error.kind() == ErrorKind::TransactionEnded => {}
            Err(error) => return Err(Problem::new(expected, describe(&error))),
            Ok(()) => return Err(Problem::new(expected, "Ok")),
        }
        consumer.expect_new(cx.new_id()).await?;
    }
    Ok(())
}

/// Polls a future at most `polls` times, then drops it. Returns `None` if the future did not finish.
pub(super) async fn poll_at_most<T>(polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(move |context| match future.as_mut().poll(context) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending => {
            left -= 1;
            if left == 0 { Poll::Ready(None) } else { Poll::Pending }
        }
    })
    .await
}
