//! The errors that `Inbox::process` returns if a handler fails.

use std::error::Error as StdError;
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

use inbox_core::{BoxError, Error, ErrorKind, Result};

use crate::store::{DriverError, Step, Turn, Tx, bill, commit_in_handler, id, inbox, process, processed};

/// A handler's own error with a cause.
#[derive(Debug)]
struct Declined(BoxError);

impl fmt::Display for Declined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the card was declined")
    }
}

impl StdError for Declined {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.0)
    }
}

/// Returns the error of `process` if the handler returns `error`, and the number of attempts.
async fn fail<E: Into<BoxError> + 'static>(error: impl Fn() -> E) -> (Error, u32) {
    let (inbox, runs) = (inbox(), AtomicU32::new(0));
    let handler = async |tx: &mut Tx| -> Result<(), E> {
        runs.fetch_add(1, Ordering::Relaxed);
        tx.apply(|ledger| ledger.push(id("m")));
        Err(error())
    };
    let failed = inbox.process(id("m"), handler).await.unwrap_err();
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
    (failed, runs.into_inner())
}

#[tokio::test]
async fn the_kind_of_an_error_survives_wrapping() {
    let io = || std::io::Error::from(std::io::ErrorKind::TimedOut);
    let cases: [(&dyn Fn() -> BoxError, ErrorKind); 10] = [
        (&|| io().into(), ErrorKind::Handler),
        (&|| "no stock".into(), ErrorKind::Handler),
        (&|| Error::transient(io()).into(), ErrorKind::Transient),
        (&|| Error::poison("no amount").into(), ErrorKind::Poison),
        (
            &|| Error::new(ErrorKind::Denied, "not for you").into(),
            ErrorKind::Denied,
        ),
        // Temporary driver errors keep their kind. Other driver errors are failures of the handler.
        (&|| DriverError(ErrorKind::Conflict).into(), ErrorKind::Conflict),
        (&|| DriverError(ErrorKind::Busy).into(), ErrorKind::Busy),
        (&|| DriverError(ErrorKind::Unavailable).into(), ErrorKind::Unavailable),
        (&|| DriverError(ErrorKind::Schema).into(), ErrorKind::Handler),
        (&|| DriverError(ErrorKind::Store).into(), ErrorKind::Handler),
    ];
    for (error, kind) in cases {
        let expected = (kind, if kind.is_retryable() { 3 } else { 1 });
        for (failed, runs) in [
            fail(error).await,
            fail(|| Declined(error())).await,
            fail(|| Declined(Declined(error()).into())).await,
            fail(|| anyhow::Error::from(Declined(error()))).await,
            fail(|| anyhow::Error::from(Declined(error())).context("billing")).await,
        ] {
            assert_eq!((failed.kind(), runs), expected, "{failed:?}");
        }
    }
}

#[tokio::test]
async fn the_handlers_error_is_the_source() {
    let (error, _) = fail(|| Declined("no limit left".into())).await;
    assert_eq!(
        format!("{error:#}"),
        "the handler failed: the card was declined: no limit left"
    );
    assert!(error.downcast_ref::<Declined>().is_some());

    let (error, _) = fail(|| anyhow::Error::from(Declined("no limit left".into()))).await;
    assert!(error.downcast_ref::<Declined>().is_some(), "{error:?}");
}

/// Operators see many errors in a list, where the same first words would hide the differences.
#[tokio::test]
async fn details_begin_with_what_went_wrong() {
    let (error, _) = fail(|| Declined("no limit left".into())).await;
    assert_eq!(error.details(), "the card was declined: no limit left");
    let ended = Error::new(ErrorKind::TransactionEnded, "the transaction has ended").with_source(error);
    assert_eq!(
        ended.details(),
        "the transaction has ended: the card was declined: no limit left"
    );
    let (error, _) = fail(|| DriverError(ErrorKind::Conflict)).await;
    assert_eq!(error.details(), "driver error: conflict (gave up after 3 attempts)");
    assert_eq!(fail(|| "").await.0.details(), "the handler failed");
    let poison = Error::poison("no amount");
    assert_eq!(poison.details(), format!("{poison:#}"));
}

#[tokio::test]
async fn a_failed_rollback_does_not_hide_the_handlers_error() {
    let inbox = inbox();
    inbox
        .store()
        .always(Step::Rollback, Turn::Fails(ErrorKind::Unavailable));
    let handler = async |_: &mut Tx| Err::<(), _>(Declined("no limit left".into()));
    let error = inbox.process(id("m"), handler).await.unwrap_err();
    assert!(error.downcast_ref::<Declined>().is_some(), "{error:?}");
}

/// The message's record may be committed. A retry would then find a duplicate and hide the handler's failure.
#[tokio::test]
async fn a_handler_that_commits_and_then_fails_is_not_retried() {
    let inbox = inbox();
    let store = inbox.store();
    let handler = async |tx: &mut Tx| -> Result<()> {
        bill(tx, id("m")).await?;
        commit_in_handler(store, tx).await;
        Err(Error::transient("no answer"))
    };
    let error = inbox.process(id("m"), handler).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TransactionEnded);
    assert!(format!("{error:#}").contains("no answer"), "{error:#}");
    assert_eq!(store.transactions(), 1);
    assert!(process(&inbox, id("m")).await.unwrap().may_acknowledge());
}
