//! Tests that two concurrent operations on one message are serializable: the outcome matches running them one after the
//! other.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::PendingState::{Dead, Waiting};
use inbox_core::{ErrorKind, MessageId};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, describe, expect};
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Fail, Forget, Mark, Move, Park, Purge, Release, Renew, Repair, Restore,
    Retry, Settle, Take, TakeFor,
};
use crate::operation::{LANE, Stored, model, no_lease};
use crate::pending::{EXPIRED, HOUR, LONG};

/// For each message state: the operations that lead to that state, and the operations to race against each other in it.
const STATES: [(&[Operation], &[Operation]); 6] = [
    (&[], &[Park(Waiting, true), Acquire(LONG)]),
    (&[Park(Waiting, true)], &[Cancel, Take, Retry, Discard, Repair]),
    (
        &[Park(Waiting, true), TakeFor(EXPIRED)],
        &[
            Settle,
            Cancel,
            Take,
            Renew(LONG),
            Fail(Some(HOUR)),
            Fail(None),
            Release,
            Move(LANE, HOUR),
            Mark,
            Block,
        ],
    ),
    (&[Park(Dead, true)], &[Cancel, Retry, Discard, Repair]),
    (
        &[Park(Dead, true), Discard],
        &[Cancel, Retry, Restore, Repair, Forget, Purge],
    ),
    (
        &[Acquire(EXPIRED)],
        &[
            Settle,
            Park(Waiting, true),
            Acquire(LONG),
            Renew(LONG),
            Fail(Some(HOUR)),
            Release,
            Purge,
        ],
    ),
];

/// The outcome of a race: whether each of the two operations succeeded, and the message's final stored state.
type Outcome = ([bool; 2], Stored);

pub(crate) async fn law(cx: &Context) -> Check {
    let consumers = [cx.consumer("races").await?, cx.consumer("races").await?];
    let excluded = consumers[0].excluded_operations().await?;
    let outages = Arc::new(AtomicU32::new(0));
    let mut groups = (1..).map(|number| format!("races {number}"));
    for (history, operations) in STATES {
        let operations: Vec<Operation> = operations
            .iter()
            .copied()
            .filter(|operation| !excluded.contains(*operation))
            .collect();
        for (index, &first) in operations.iter().enumerate() {
            for &second in &operations[index..] {
                for _ in 0..cx.scale(1, 20) {
                    let group = groups.next().unwrap_or_default();
                    let consumers = consumers.each_ref().map(|consumer| consumer.of_group(&group));
                    race(consumers, history, [first, second], &outages).await?;
                }
            }
        }
    }
    let outages = outages.load(Ordering::Relaxed);
    expect(
        outages < 3,
        "Conflict or Busy for the call that loses a race",
        format!("{outages} errors that signal an outage"),
    )
    .because(
        "the store reports a conflict as Unavailable or OutcomeUnknown, so consumers wait for a server that is working",
    )
}

async fn race(
    consumers: [Consumer; 2],
    history: &[Operation],
    pair: [Operation; 2],
    outages: &Arc<AtomicU32>,
) -> Check {
    let one = consumers[0].clone();
    let cx = consumers[0].cx.clone();
    let id = cx.new_id();
    cx.case(
        format!(
            "message {id}, after {history:?}, and then {:?} and {:?} at the same time",
            pair[0], pair[1]
        ),
        "one of the two calls reads the message and then writes it, without a lock or a condition on the write",
    );
    let lease = one.apply_history(history, no_lease(id)).await?;
    // If the first operation uses a transaction, delay the second so that it runs while that transaction is open.
    let has_transaction = matches!(pair[0], Settle | Cancel | Park(..));
    let tasks = consumers.into_iter().enumerate().map(|(index, consumer)| {
        let outages = Arc::clone(outages);
        let hold_open = if index == 0 {
            cx.head_start() / 2
        } else {
            Duration::ZERO
        };
        let delay = if index == 1 && has_transaction {
            cx.head_start() / 5
        } else {
            Duration::ZERO
        };
        async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            loop {
                match consumer.perform(pair[index], lease, hold_open).await {
                    Err(error) if error.is_retryable() => {
                        let is_outage = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown);
                        outages.fetch_add(is_outage.into(), Ordering::Relaxed);
                        consumer.cx.backoff_after(describe(&error)).await;
                    }
                    result => return Ok((index, result?.succeeded)),
                }
            }
        }
    });
    let mut results = Tasks::start(tasks).join().await?;
    results.sort_unstable();
    let outcome = comparable(pair, [results[0].1, results[1].1], one.stored(id).await?);
    let mut allowed = Vec::new();
    // Accept the outcome of running the operations in either order. Also accept the outcome of running just one,
    // because an operation may do nothing if it finds the message locked.
    for indexes in [&[0, 1][..], &[1, 0], &[0], &[1]] {
        allowed.push(in_order(history, pair, indexes, id).await?);
    }
    // If `Fail` runs first, the model rejects `Park` until the retry delay has passed. A store may also accept `Park`
    // at once. To allow that outcome, run the model again with a delay of zero.
    if let [park @ Park(..), Fail(Some(_))] = pair {
        allowed.push(in_order(history, [park, Fail(Some(Duration::ZERO))], &[1, 0], id).await?);
    }
    expect(
        allowed.contains(&outcome),
        format!("one of the results that the calls give in either order: {allowed:?}"),
        format!("{outcome:?}"),
    )
}

async fn in_order(history: &[Operation], pair: [Operation; 2], indexes: &[usize], id: MessageId) -> Check<Outcome> {
    let model = model("races").await?;
    let mut results = [false; 2];
    let lease = model.apply_history(history, no_lease(id)).await?;
    for &index in indexes {
        results[index] = model.perform(pair[index], lease, Duration::ZERO).await?.succeeded;
    }
    Ok(comparable(pair, results, model.stored(id).await?))
}

/// Builds a race outcome, ignoring whether a renewal or a purge reported success.
///
/// A renewal never waits for the other operation's transaction, so its result may fit neither serial order. A purge
/// does not report on individual messages.
fn comparable(pair: [Operation; 2], results: [bool; 2], stored: Stored) -> Outcome {
    (
        [0, 1].map(|index| results[index] && !matches!(pair[index], Renew(_) | Purge)),
        stored,
    )
}
