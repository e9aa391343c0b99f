//! The outcomes of `Inbox::process`.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, InFlight, Outcome, Result, Transactions};

use crate::store::{Step, Tx, bill, id, inbox, is_duplicate, is_processed, process, processed};

#[tokio::test]
async fn a_message_is_processed_once() {
    let inbox = inbox();
    let bill = async |tx: &mut Tx| bill(tx, id("m")).await.map(|()| "invoice 7");
    assert_eq!(
        inbox.process(id("m"), bill).await.unwrap(),
        Outcome::Processed("invoice 7")
    );
    assert_eq!(inbox.store().calls(), [Step::Begin, Step::Claim, Step::Commit]);

    inbox.store().memory.advance_clock(Duration::from_secs(60));
    let redelivered = inbox.process(id("m"), bill).await.unwrap();
    assert!(redelivered.may_acknowledge());
    assert!(matches!(redelivered, Outcome::Duplicate(_)), "{redelivered:?}");
    assert_eq!(inbox.store().calls()[3..], [Step::Begin, Step::Claim, Step::Rollback]);
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
}

#[tokio::test]
async fn a_message_in_flight_elsewhere_is_not_acknowledged() {
    let inbox = inbox();
    let mut other = inbox.store().memory.begin().await.unwrap();
    assert!(inbox.try_claim(&mut other, id("m")).await.unwrap().is_new());
    let outcome = process(&inbox, id("m")).await.unwrap();
    assert_eq!(outcome, Outcome::InFlight(InFlight::new()));
    assert!(!outcome.may_acknowledge());

    drop(other); // the other consumer failed
    assert!(is_processed(&process(&inbox, id("m")).await));
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
}

#[tokio::test]
async fn a_failed_handler_leaves_nothing_behind() {
    let inbox = inbox();
    let handler = async |tx: &mut Tx| -> Result<()> {
        bill(tx, id("m")).await?;
        Err(Error::new(ErrorKind::Handler, "no stock"))
    };
    inbox.process(id("m"), handler).await.unwrap_err();
    assert_eq!(inbox.store().calls(), [Step::Begin, Step::Claim, Step::Rollback]);
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
    assert!(is_processed(&process(&inbox, id("m")).await));
}

#[tokio::test]
async fn a_panic_in_the_handler_rolls_back() {
    let inbox = inbox();
    let task = inbox.clone();
    let handler = async |tx: &mut Tx| -> Result<()> {
        bill(tx, id("m")).await?;
        panic!("a bug in the handler");
    };
    let panicked = tokio::spawn(async move { task.process(id("m"), handler).await }).await;
    assert!(panicked.unwrap_err().is_panic());
    assert_eq!(processed(&inbox, &[id("m")]).await, 0);
    assert!(is_processed(&process(&inbox, id("m")).await));
    assert!(is_duplicate(&process(&inbox, id("m")).await));
}
