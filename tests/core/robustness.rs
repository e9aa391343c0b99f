//! No message is lost or processed twice, whatever fails and whenever a call is dropped.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, MessageId, Outcome, Result};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tokio::time::Instant;

use crate::store::{
    Step, Turn, Tx, attempts, bill, drop_after, has_record, id, ids, inbox, is_duplicate, process, process_all,
    processed,
};

const LIMIT: Duration = Duration::from_secs(10);

/// Drops the futures of `process` and `process_batch` at each of their await points in turn.
async fn drop_at_each_await(faults: &[(Step, Turn)]) {
    let batch = ids(4);
    for single in [true, false] {
        for polls in 0.. {
            let pauses = attempts(5).with_pauses(Duration::from_secs(1), Duration::from_secs(60));
            let inbox = inbox().with_retry(pauses);
            for &(step, turn) in faults {
                inbox.store().next(step, [turn]);
            }
            let finished = if single {
                drop_after(polls, process(&inbox, batch[0])).await.is_some()
            } else {
                drop_after(polls, process_all(&inbox, &batch)).await.is_some()
            };
            processed(&inbox, &batch).await;
            inbox.store().recover();
            for outcome in process_all(&inbox, &batch).await {
                assert!(outcome.unwrap().may_acknowledge(), "dropped after {polls} polls");
            }
            assert_eq!(processed(&inbox, &batch).await, batch.len());
            if finished {
                assert!(polls > 6, "only {polls} polls");
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_dropped_at_any_await_leaves_no_message_half_processed() {
    drop_at_each_await(&[]).await;
    drop_at_each_await(&[
        (Step::Begin, Turn::Fails(ErrorKind::Unavailable)),
        (Step::Claim, Turn::SucceedsBut(ErrorKind::Busy)),
        (Step::Rollback, Turn::Fails(ErrorKind::Unavailable)),
        (Step::Commit, Turn::Fails(ErrorKind::Conflict)),
    ])
    .await;
    drop_at_each_await(&[(Step::Commit, Turn::SucceedsBut(ErrorKind::OutcomeUnknown))]).await;
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Fault(Step, Turn),
    /// Process a batch: the index of its first message, and the number of messages.
    Batch(usize, usize),
    Single(usize),
    /// Process the messages from this index on, and drop the future after this many polls.
    Dropped(usize, usize),
}

fn event() -> impl Strategy<Value = Event> {
    const KINDS: &[ErrorKind] = &[
        ErrorKind::Busy,
        ErrorKind::Conflict,
        ErrorKind::Unavailable,
        ErrorKind::Schema,
        ErrorKind::Store,
    ];
    let turn = prop_oneof![
        prop::sample::select(KINDS).prop_map(Turn::Fails),
        (0..20_u64).prop_map(|seconds| Turn::BusyAfter(Duration::from_secs(seconds))),
        (0..20_u64).prop_map(|seconds| Turn::Waits(Duration::from_secs(seconds))),
        (0..20_u64).prop_map(|seconds| Turn::AnswersAfter(Duration::from_secs(seconds))),
    ];
    let step = prop::sample::select(&[Step::Begin, Step::Claim, Step::Commit, Step::Rollback][..]);
    prop_oneof![
        4 => (step, turn).prop_map(|(step, turn)| Event::Fault(step, turn)),
        1 => Just(Event::Fault(Step::Commit, Turn::SucceedsBut(ErrorKind::OutcomeUnknown))),
        2 => (0..12_usize, 0..8_usize).prop_map(|(first, count)| Event::Batch(first, count)),
        1 => (0..12_usize).prop_map(Event::Single),
        1 => (0..12_usize, 0..40_usize).prop_map(|(first, polls)| Event::Dropped(first, polls)),
    ]
}

/// One of the twelve messages always fails, and another one exceeds the time limit.
async fn handler(tx: &mut Tx, new: &[&MessageId]) -> Result<()> {
    for &&message in new {
        if message == id("m7") {
            return Err(Error::poison("no amount"));
        }
        if message == id("m9") {
            tokio::time::sleep(2 * LIMIT).await;
        }
        bill(tx, message).await?;
    }
    Ok(())
}

async fn run(events: Vec<Event>) {
    let (inbox, all) = (inbox().with_time_limit(LIMIT), ids(12));
    let handler = async |tx: &mut Tx, new: &[&MessageId]| handler(tx, new).await;
    for event in events {
        let start = Instant::now();
        let (batch, outcomes) = match event {
            Event::Fault(step, turn) => {
                inbox.store().next(step, [turn]);
                continue;
            }
            Event::Batch(first, count) => {
                let batch: Vec<MessageId> = all.iter().cycle().skip(first).take(count).copied().collect();
                let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
                (batch, outcomes)
            }
            Event::Single(index) => (vec![all[index]], vec![process(&inbox, all[index]).await]),
            Event::Dropped(first, polls) => {
                drop_after(polls, inbox.process_batch(&all[first..], |id| *id, handler)).await;
                (Vec::new(), Vec::new())
            }
        };
        assert!(
            start.elapsed() <= LIMIT + Duration::from_millis(10),
            "{:?}",
            start.elapsed()
        );
        for (id, outcome) in batch.into_iter().zip(outcomes) {
            let acknowledged = outcome.is_ok_and(|outcome| outcome.may_acknowledge());
            assert!(!acknowledged || has_record(&inbox, id).await, "lost {id}");
        }
        processed(&inbox, &all).await;
    }
    inbox.store().recover();
    let outcomes = process_all(&inbox, &all).await;
    assert!(
        outcomes
            .iter()
            .all(|outcome| outcome.as_ref().is_ok_and(Outcome::may_acknowledge)),
        "{outcomes:?}"
    );
    assert_eq!(processed(&inbox, &all).await, all.len());
    assert!(process_all(&inbox, &all).await.iter().all(is_duplicate));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(200) })]

    #[test]
    fn each_message_is_processed_once_whatever_happens(events in prop::collection::vec(event(), 0..30)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(run(events));
    }
}
