//! When and how often a transaction runs again.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Outcome, Result, RetryPolicy};
use tokio::time::Instant;

use crate::store::{Step, Turn, Tx, attempts, bill, id, inbox, is_duplicate, is_processed, process, processed};

#[tokio::test]
async fn a_temporary_failure_of_any_step_is_retried() {
    for step in [Step::Begin, Step::Claim, Step::Commit] {
        for kind in [ErrorKind::Busy, ErrorKind::Conflict, ErrorKind::Unavailable] {
            let inbox = inbox();
            inbox.store().next(step, [Turn::Fails(kind); 2]);
            assert!(is_processed(&process(&inbox, id("m")).await), "{step:?} {kind}");
            assert_eq!(inbox.store().transactions(), 3);
            assert_eq!(processed(&inbox, &[id("m")]).await, 1);
        }
    }
}

#[tokio::test]
async fn a_permanent_failure_is_not_retried() {
    for step in [Step::Begin, Step::Claim, Step::Commit] {
        for kind in [
            ErrorKind::Schema,
            ErrorKind::Denied,
            ErrorKind::TransactionEnded,
            ErrorKind::Store,
        ] {
            let inbox = inbox();
            inbox.store().always(step, Turn::Fails(kind));
            assert_eq!(process(&inbox, id("m")).await.unwrap_err().kind(), kind, "{step:?}");
            assert_eq!(inbox.store().transactions(), 1);
        }
    }
}

#[tokio::test]
async fn the_error_says_how_many_attempts_failed() {
    for (policy, count, text) in [
        (RetryPolicy::never(), 1, "the test wants an error of kind conflict"),
        (
            attempts(5),
            5,
            "the test wants an error of kind conflict (gave up after 5 attempts)",
        ),
    ] {
        let inbox = inbox().with_retry(policy);
        inbox.store().always(Step::Commit, Turn::Fails(ErrorKind::Conflict));
        assert_eq!(process(&inbox, id("m")).await.unwrap_err().to_string(), text);
        assert_eq!(inbox.store().transactions(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn the_default_is_ten_attempts_within_seconds() {
    let inbox = inbox().with_retry(RetryPolicy::default());
    inbox.store().always(Step::Begin, Turn::Fails(ErrorKind::Unavailable));
    let start = Instant::now();
    process(&inbox, id("m")).await.unwrap_err();
    assert_eq!(inbox.store().transactions(), 10);
    let seconds = start.elapsed().as_secs();
    assert!((1..10).contains(&seconds), "{seconds} s");
}

#[tokio::test]
async fn the_next_attempt_finds_out_whether_the_commit_succeeded() {
    let inbox = inbox();
    inbox
        .store()
        .next(Step::Commit, [Turn::SucceedsBut(ErrorKind::OutcomeUnknown)]);
    assert!(is_duplicate(&process(&inbox, id("happened")).await));
    inbox
        .store()
        .next(Step::Commit, [Turn::Fails(ErrorKind::OutcomeUnknown)]);
    assert!(is_processed(&process(&inbox, id("did not")).await));
    assert_eq!(processed(&inbox, &[id("happened"), id("did not")]).await, 2);
}

/// `Unavailable` would mean that nothing was committed, and the caller might try to undo the effects.
#[tokio::test]
async fn an_unknown_outcome_stays_unknown_if_the_store_becomes_unavailable() {
    for (step, kind) in [
        (Step::Begin, ErrorKind::Unavailable),
        (Step::Begin, ErrorKind::Denied),
        (Step::Claim, ErrorKind::Unavailable),
    ] {
        let inbox = inbox();
        inbox
            .store()
            .next(Step::Commit, [Turn::SucceedsBut(ErrorKind::OutcomeUnknown)]);
        inbox
            .store()
            .next(step, [Turn::Well, Turn::Fails(kind), Turn::Fails(kind)]);
        let error = process(&inbox, id("m")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert_eq!(processed(&inbox, &[id("m")]).await, 1);
    }
}

#[tokio::test]
async fn an_unknown_outcome_is_known_after_the_next_claim() {
    let inbox = inbox();
    inbox
        .store()
        .next(Step::Commit, [Turn::Fails(ErrorKind::OutcomeUnknown)]);
    let handler = async |tx: &mut Tx| -> Result<()> {
        if inbox.store().transactions() > 1 {
            return Err(Error::new(ErrorKind::Handler, "no stock"));
        }
        bill(tx, id("m")).await
    };
    let error = inbox.process(id("m"), handler).await.unwrap_err();
    assert_eq!((error.kind(), &*error.to_string()), (ErrorKind::Handler, "no stock"));
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_pause_longer_than_the_time_limit_is_not_started() {
    let endless = attempts(3).with_pauses(Duration::MAX, Duration::MAX);
    let inbox = inbox().with_retry(endless).with_time_limit(Duration::MAX);
    inbox.store().next(Step::Begin, [Turn::Fails(ErrorKind::Busy)]);
    assert_eq!(process(&inbox, id("m")).await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(process(&inbox, id("m")).await.unwrap(), Outcome::Processed(()));
}
