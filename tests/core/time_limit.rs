//! `Inbox::with_time_limit` limits the whole call of `process` and `process_batch`. The clock is paused, so waiting
//! takes no time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{ErrorKind, Inbox, MemoryInbox, MemoryTx, MessageId, Result};
use tokio::time::Instant;

use crate::store::{HANGS, Step, Turn, Tx, attempts, id, ids, inbox, is_duplicate, is_processed, process, processed};

const LIMIT: Duration = Duration::from_millis(500);

/// Returns the kind of the error that `call` returns. The call must take exactly as long as the limit.
async fn timed_out<T>(call: impl Future<Output = Result<T>>) -> ErrorKind {
    let start = Instant::now();
    let error = call.await.err().unwrap();
    let late = start.elapsed().saturating_sub(LIMIT);
    assert!(late <= Duration::from_millis(1), "{late:?} after the limit: {error}");
    error.kind()
}

#[tokio::test(start_paused = true)]
async fn a_store_that_hangs_causes_a_timeout() {
    for (step, kind) in [
        (Step::Begin, ErrorKind::TimedOut),
        (Step::Claim, ErrorKind::TimedOut),
        (Step::Commit, ErrorKind::OutcomeUnknown),
    ] {
        let inbox = inbox().with_time_limit(LIMIT);
        inbox.store().next(step, [HANGS]);
        assert_eq!(timed_out(process(&inbox, id("m"))).await, kind, "{step:?}");
        assert_eq!(processed(&inbox, &[id("m")]).await, 0);
        assert!(
            is_processed(&process(&inbox, id("m")).await),
            "the redelivery after {step:?}"
        );
    }
}

/// Otherwise, a store could not wait as long for a lock as the application wants.
#[tokio::test(start_paused = true)]
async fn a_claim_is_given_up_only_after_the_stores_longest_wait() {
    let waits = [Turn::Waits(Duration::from_secs(40))];
    for (longest_wait, transactions) in [(None, 2), (Some(Duration::from_secs(50)), 1), (Some(Duration::MAX), 1)] {
        let inbox = inbox();
        longest_wait.map(|longest| inbox.store().longest_wait.set(longest));
        inbox.store().next(Step::Claim, waits);
        assert!(is_processed(&process(&inbox, id("m")).await));
        assert_eq!(inbox.store().transactions(), transactions, "{longest_wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_hangs_is_dropped_and_rolled_back() {
    let inbox = inbox().with_time_limit(LIMIT);
    let handler = async |tx: &mut Tx| -> Result<()> {
        tx.apply(|ledger| ledger.push(id("m")));
        std::future::pending().await
    };
    assert_eq!(timed_out(inbox.process(id("m"), handler)).await, ErrorKind::TimedOut);
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
    assert!(is_processed(&process(&inbox, id("m")).await));
}

#[tokio::test(start_paused = true)]
async fn a_rollback_that_hangs_does_not_delay_the_answer() {
    let inbox = inbox().with_time_limit(LIMIT);
    inbox.store().always(Step::Rollback, HANGS);
    let handler = async |_: &mut Tx| Err::<(), _>("no stock");
    assert_eq!(timed_out(inbox.process(id("m"), handler)).await, ErrorKind::Handler);
    assert!(is_processed(&process(&inbox, id("m")).await));
    assert!(is_duplicate(&process(&inbox, id("m")).await));
}

/// As with a connection pool or a lock that times out after 200 ms each time.
#[tokio::test(start_paused = true)]
async fn all_attempts_share_one_limit() {
    for step in [Step::Begin, Step::Claim, Step::Commit] {
        let inbox = inbox().with_time_limit(LIMIT).with_retry(attempts(100));
        inbox.store().always(step, Turn::BusyAfter(Duration::from_millis(200)));
        timed_out(process(&inbox, id("m"))).await;
        assert_eq!(inbox.store().transactions(), 3, "{step:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_would_begin_after_the_limit_is_skipped() {
    let pause = Duration::from_secs(1);
    let inbox = inbox()
        .with_time_limit(LIMIT)
        .with_retry(attempts(3).with_pauses(pause, pause));
    inbox.store().next(Step::Begin, [Turn::Fails(ErrorKind::Busy)]);
    let start = Instant::now();
    assert_eq!(process(&inbox, id("m")).await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn after_a_late_commit_the_redelivery_is_a_duplicate() {
    let inbox = inbox().with_time_limit(LIMIT);
    inbox.store().next(Step::Commit, [Turn::AnswersAfter(2 * LIMIT)]);
    assert_eq!(timed_out(process(&inbox, id("m"))).await, ErrorKind::OutcomeUnknown);
    assert!(is_duplicate(&process(&inbox, id("m")).await));
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_runs_out_of_time_is_not_processed_in_halves() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing")
        .unwrap()
        .with_time_limit(LIMIT);
    let runs = AtomicU32::new(0);
    let handler = async |_: &mut MemoryTx, _: &[&MessageId]| -> Result<()> {
        runs.fetch_add(1, Ordering::Relaxed);
        std::future::pending().await
    };
    for outcome in inbox.process_batch(&ids(100), |id| *id, handler).await {
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::TimedOut);
    }
    assert_eq!(runs.into_inner(), 1);
}
