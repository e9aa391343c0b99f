//! `Inbox::process_batch`.

use inbox_core::{BoxError, Error, ErrorKind, FailedAt, MessageId, Outcome, Result, Transactions};

use crate::store::{
    DriverError, Step, Turn, Tx, bill, commit_in_handler, id, ids, inbox, is_duplicate, is_processed, process,
    process_all, processed,
};

#[tokio::test]
async fn a_batch_is_one_transaction() {
    let (inbox, batch) = (inbox(), ids(100));
    assert!(process_all(&inbox, &[]).await.is_empty());
    assert!(process_all(&inbox, &batch).await.iter().all(is_processed));
    assert_eq!(inbox.store().calls(), [Step::Begin, Step::Claim, Step::Commit]);
    assert_eq!(inbox.store().memory.state(Clone::clone), batch, "in the given order");
    assert!(process_all(&inbox, &batch).await.iter().all(is_duplicate));
    assert_eq!(processed(&inbox, &batch).await, 100);
}

#[tokio::test]
async fn every_message_has_its_own_outcome() {
    let inbox = inbox();
    assert!(is_processed(&process(&inbox, id("done")).await));
    let mut other = inbox.store().memory.begin().await.unwrap();
    assert!(inbox.try_claim(&mut other, id("elsewhere")).await.unwrap().is_new());

    let batch = ["new", "", "done", "elsewhere", "new", "other"];
    let handler = async |tx: &mut Tx, new: &[&&str]| {
        for name in new {
            bill(tx, id(name)).await?;
        }
        Ok::<_, Error>(())
    };
    let outcomes = inbox.process_batch(&batch, |name| MessageId::new(name), handler).await;
    assert!(is_processed(&outcomes[0]) && is_processed(&outcomes[5]), "{outcomes:?}");
    assert_eq!(outcomes[1].as_ref().unwrap_err().kind(), ErrorKind::InvalidInput);
    assert!(is_duplicate(&outcomes[2]) && is_duplicate(&outcomes[4]), "{outcomes:?}");
    assert!(matches!(outcomes[3], Ok(Outcome::InFlight(_))), "{outcomes:?}");
    assert_eq!(
        processed(&inbox, &["new", "done", "elsewhere", "other"].map(id)).await,
        3
    );
}

/// Bills all messages, and fails at `bad` with `error`.
async fn fail_at<E: From<Error>>(bad: MessageId, error: E, tx: &mut Tx, new: &[&MessageId]) -> Result<(), E> {
    for &&id in new {
        if id == bad {
            return Err(error);
        }
        bill(tx, id).await?;
    }
    Ok(())
}

#[tokio::test]
async fn one_bad_message_in_a_batch_fails_alone() {
    let batch = ids(100);
    for bad in [0, 41, 99] {
        let inbox = inbox();
        let handler =
            async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[bad], Error::poison("no amount"), tx, new).await;
        let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
        assert_eq!(outcomes[bad].as_ref().unwrap_err().kind(), ErrorKind::Poison);
        assert_eq!(outcomes.iter().filter(|outcome| is_processed(outcome)).count(), 99);
        assert_eq!(processed(&inbox, &batch).await, 99);
        let transactions = inbox.store().transactions();
        assert!(transactions <= 15, "{transactions} transactions");
    }
}

#[tokio::test]
async fn handler_that_knows_what_failed_saves_transactions() {
    let batch = ids(100);
    let inbox = inbox();
    let is_bad = |id: MessageId| batch.iter().position(|other| *other == id).unwrap() % 10 == 7;
    let handler = async |tx: &mut Tx, new: &[&MessageId]| {
        for (position, &&id) in new.iter().enumerate() {
            if is_bad(id) {
                return Err(FailedAt::new([position], "no amount").into());
            }
            bill(tx, id).await?;
        }
        Ok::<_, BoxError>(())
    };
    let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
    for (&id, outcome) in batch.iter().zip(&outcomes) {
        assert_eq!(is_processed(outcome), !is_bad(id), "{outcome:?}");
    }
    assert_eq!(processed(&inbox, &batch).await, 90);
    // One that fails for each bad message, and one that commits for those before it, and for those after the last.
    assert_eq!(inbox.store().transactions(), 21);
}

/// The handler may use the same driver with another database, so its driver errors say nothing about the store.
#[tokio::test]
async fn a_connection_error_in_the_handler_does_not_stop_the_batch() {
    let (inbox, batch) = (inbox(), ids(20));
    let error = || -> BoxError { DriverError(ErrorKind::Unavailable).into() };
    let handler = async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[3], error(), tx, new).await;
    let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
    assert_eq!(outcomes[3].as_ref().unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(processed(&inbox, &batch).await, 19);

    // It does if the store does not answer the rollback either.
    let batch: Vec<MessageId> = (0..20).map(|number| id(&format!("n{number}"))).collect();
    inbox
        .store()
        .always(Step::Rollback, Turn::Fails(ErrorKind::Unavailable));
    let before = inbox.store().transactions();
    let handler = async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[3], error(), tx, new).await;
    for outcome in inbox.process_batch(&batch, |id| *id, handler).await {
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!(inbox.store().transactions(), before + 3);
}

/// Otherwise, the caller would take good messages for bad ones, and move them to a dead letter queue.
#[tokio::test]
async fn no_message_gets_the_error_of_another_if_the_store_becomes_unavailable() {
    let (inbox, batch) = (inbox(), ids(4));
    // The whole batch fails, then the first half, and then the first message alone.
    inbox.store().next(Step::Rollback, [Turn::Well, Turn::Well]);
    inbox
        .store()
        .always(Step::Rollback, Turn::Fails(ErrorKind::Unavailable));
    let handler = async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[0], Error::poison("bad"), tx, new).await;
    let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
    let kinds: Vec<ErrorKind> = outcomes
        .iter()
        .map(|outcome| outcome.as_ref().unwrap_err().kind())
        .collect();
    let unavailable = ErrorKind::Unavailable;
    assert_eq!(kinds, [ErrorKind::Poison, unavailable, unavailable, unavailable]);

    // It is not known which message of the whole batch has failed.
    for outcome in inbox.process_batch(&batch, |id| *id, handler).await {
        assert_eq!(outcome.unwrap_err().kind(), unavailable);
    }
}

#[tokio::test]
async fn an_unavailable_store_is_not_tried_for_each_message() {
    let batch = ids(100);
    for (step, kind, transactions) in [
        (Step::Begin, ErrorKind::Busy, 3),
        (Step::Begin, ErrorKind::Denied, 1),
        (Step::Claim, ErrorKind::Schema, 1),
        (Step::Claim, ErrorKind::Unavailable, 3),
        (Step::Commit, ErrorKind::OutcomeUnknown, 3),
    ] {
        let inbox = inbox();
        inbox.store().always(step, Turn::Fails(kind));
        for outcome in process_all(&inbox, &batch).await {
            assert_eq!(outcome.unwrap_err().kind(), kind, "{step:?}");
        }
        assert_eq!(inbox.store().transactions(), transactions, "{step:?} {kind}");
    }
}

#[tokio::test]
async fn messages_processed_before_an_outage_stay_processed() {
    let (inbox, batch) = (inbox(), ids(4));
    // The whole batch fails, the first half succeeds, the second half fails, and then the store is unavailable.
    inbox.store().next(Step::Begin, [Turn::Well, Turn::Well, Turn::Well]);
    inbox.store().always(Step::Begin, Turn::Fails(ErrorKind::Denied));
    let handler = async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[3], Error::poison("bad"), tx, new).await;
    let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
    assert!(is_processed(&outcomes[0]) && is_processed(&outcomes[1]), "{outcomes:?}");
    for outcome in &outcomes[2..] {
        assert_eq!(outcome.as_ref().unwrap_err().kind(), ErrorKind::Denied);
    }
    assert_eq!(processed(&inbox, &batch).await, 2);
}

#[tokio::test]
async fn an_unknown_outcome_of_one_half_does_not_affect_the_other() {
    let (inbox, batch) = (inbox(), ids(4));
    // The whole batch fails, the commit of the first half gets no answer, and then the store is unavailable.
    inbox
        .store()
        .next(Step::Commit, [Turn::SucceedsBut(ErrorKind::OutcomeUnknown)]);
    inbox.store().next(Step::Begin, [Turn::Well, Turn::Well, Turn::Well]);
    inbox.store().always(Step::Begin, Turn::Fails(ErrorKind::Unavailable));
    let handler = async |tx: &mut Tx, new: &[&MessageId]| fail_at(batch[3], Error::poison("bad"), tx, new).await;
    let outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
    assert!(is_duplicate(&outcomes[0]) && is_duplicate(&outcomes[1]), "{outcomes:?}");
    assert_eq!(outcomes[2].as_ref().unwrap_err().kind(), ErrorKind::Unavailable);
}

/// The handler's own `COMMIT` also stores the records of messages that it has not processed yet. These messages must
/// not count as duplicates.
#[tokio::test]
async fn messages_that_a_failing_handler_has_committed_are_not_duplicates() {
    for second_attempt in [Turn::Well, Turn::Fails(ErrorKind::Schema)] {
        let (inbox, batch) = (inbox(), ids(10));
        assert!(is_processed(&process(&inbox, batch[2]).await));
        inbox.store().next(Step::Begin, [Turn::Well, second_attempt]);
        let handler = async |tx: &mut Tx, new: &[&MessageId]| -> Result<()> {
            assert_eq!(new.len(), 9);
            commit_in_handler(inbox.store(), tx).await;
            Err(Error::poison("no amount"))
        };
        let mut outcomes = inbox.process_batch(&batch, |id| *id, handler).await;
        assert_eq!(is_duplicate(&outcomes.remove(2)), second_attempt == Turn::Well);
        for outcome in outcomes {
            assert_eq!(outcome.unwrap_err().kind(), ErrorKind::TransactionEnded);
        }
    }
}
