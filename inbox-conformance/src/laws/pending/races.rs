//! Two operations that overlap on one message have the result of one after the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::PendingState::{Dead, Waiting};
use inbox_core::{ErrorKind, MessageId};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, describe, expect};
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Fail, Forget, Park, Postpone, Purge, Release, Renew, Repair, Restore, Retry,
    Settle, Take, TakeFor,
};
use crate::operation::{Stored, model, no_lease};
use crate::pending::{ENDED, HOUR, LONG};

/// How a message gets into each state, and the operations that change it there.
const STATES: [(&[Operation], &[Operation]); 6] = [
    (&[], &[Park(Waiting, true), Acquire(LONG)]),
    (&[Park(Waiting, true)], &[Cancel, Take, Retry, Discard, Repair]),
    (
        &[Park(Waiting, true), TakeFor(ENDED)],
        &[
            Settle,
            Cancel,
            Take,
            Renew(LONG),
            Fail(Some(HOUR)),
            Fail(None),
            Release,
            Postpone(HOUR),
            Block,
        ],
    ),
    (&[Park(Dead, true)], &[Cancel, Retry, Discard, Repair]),
    (
        &[Park(Dead, true), Discard],
        &[Cancel, Retry, Restore, Repair, Forget, Purge],
    ),
    (
        &[Acquire(ENDED)],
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

/// Whether each of the two has worked, and what is stored.
type Outcome = ([bool; 2], Stored);

pub(crate) async fn law(cx: &Context) -> Check {
    let consumers = [cx.consumer("races").await?, cx.consumer("races").await?];
    let lacking = consumers[0].lacking().await?;
    let outages = Arc::new(AtomicU32::new(0));
    let mut groups = (1..).map(|number| format!("races {number}"));
    for (history, operations) in STATES {
        let operations: Vec<Operation> = operations
            .iter()
            .copied()
            .filter(|one| !lacking.contains(*one))
            .collect();
        for (place, &first) in operations.iter().enumerate() {
            for &second in &operations[place..] {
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
        "Conflict or Busy for the loser of a race",
        format!("{outages} errors that mean an outage"),
    )
    .because("a conflict is reported as Unavailable or OutcomeUnknown, so consumers wait for a server that works")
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
        "one of the two reads the message and writes it in two steps, without a lock and without a condition",
    );
    let lease = one.go_through(history, no_lease(id)).await?;
    // The first one's transaction, if it has one, is open while the second runs.
    let has_transaction = matches!(pair[0], Settle | Cancel | Park(..));
    let tasks = consumers.into_iter().enumerate().map(|(place, consumer)| {
        let outages = Arc::clone(outages);
        let pause = if place == 0 {
            cx.head_start() / 2
        } else {
            Duration::ZERO
        };
        let delay = if place == 1 && has_transaction {
            cx.head_start() / 5
        } else {
            Duration::ZERO
        };
        async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            loop {
                match consumer.perform(pair[place], lease, pause).await {
                    Err(error) if error.is_retryable() => {
                        let is_outage = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown);
                        outages.fetch_add(is_outage.into(), Ordering::Relaxed);
                        consumer.cx.pause_after(describe(&error)).await;
                    }
                    answer => return Ok((place, answer?.has_worked)),
                }
            }
        }
    });
    let mut answers = Tasks::start(tasks).join().await?;
    answers.sort_unstable();
    let outcome = comparable(pair, [answers[0].1, answers[1].1], one.stored(id).await?);
    let mut allowed = Vec::new();
    // One of them may also step aside, because the other has a lock.
    for places in [&[0, 1][..], &[1, 0], &[0], &[1]] {
        allowed.push(in_order(history, pair, places, id).await?);
    }
    // A park may replace a failed lease before it is due, as if it had failed without a delay.
    if let [park @ Park(..), Fail(Some(_))] = pair {
        allowed.push(in_order(history, [park, Fail(Some(Duration::ZERO))], &[1, 0], id).await?);
    }
    expect(
        allowed.contains(&outcome),
        format!("one of {allowed:?}"),
        format!("{outcome:?}"),
    )
}

async fn in_order(history: &[Operation], pair: [Operation; 2], places: &[usize], id: MessageId) -> Check<Outcome> {
    let model = model("races").await?;
    let mut answers = [false; 2];
    let lease = model.go_through(history, no_lease(id)).await?;
    for &place in places {
        answers[place] = model.perform(pair[place], lease, Duration::ZERO).await?.has_worked;
    }
    Ok(comparable(pair, answers, model.stored(id).await?))
}

/// A renewal does not wait to see who has a lock, and a purge has no answer for one message.
fn comparable(pair: [Operation; 2], answers: [bool; 2], stored: Stored) -> Outcome {
    (
        [0, 1].map(|place| answers[place] && !matches!(pair[place], Renew(_) | Purge)),
        stored,
    )
}
