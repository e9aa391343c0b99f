//! Claims in the caller's own transaction, fingerprints of payloads, and counts.

use inbox_core::{Claim, Delivery, Error, ErrorKind, Outcome, Transactions};

use crate::store::{Tx, bill, id, inbox, is_processed, process, processed};

#[tokio::test]
async fn a_claim_commits_with_the_callers_transaction() {
    let inbox = inbox();
    let store = &inbox.store().memory;
    for expected in [false, true] {
        let mut tx = store.begin().await.unwrap();
        let is_duplicate = inbox.is_duplicate(&mut tx, id("m")).await.unwrap();
        assert_eq!(is_duplicate, expected);
        if !is_duplicate {
            bill(&mut tx, id("m")).await.unwrap();
        }
        store.commit(tx).await.unwrap();
    }
    assert_eq!(processed(&inbox, &[id("m")]).await, 1);
}

#[tokio::test]
async fn a_message_in_flight_is_neither_new_nor_a_duplicate() {
    let inbox = inbox();
    let mut other = inbox.store().memory.begin().await.unwrap();
    let mut tx = inbox.store().memory.begin().await.unwrap();
    assert!(!inbox.is_duplicate(&mut other, id("m")).await.unwrap());
    let error = inbox.is_duplicate(&mut tx, id("m")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InFlight);
    assert!(error.is_retryable());
}

#[tokio::test]
async fn only_the_first_of_repeated_ids_in_a_batch_is_new() {
    let inbox = inbox();
    let mut tx = inbox.store().memory.begin().await.unwrap();
    let batch = [("b", "1"), ("a", "1"), ("b", "1"), ("a", "2"), ("b", "1")];
    let batch = batch.map(|(name, payload)| id(name).with_payload(payload));
    let claims = inbox.try_claim_batch(&mut tx, &batch).await.unwrap();
    assert!(matches!(claims[..2], [Ok(Claim::New), Ok(Claim::New)]), "{claims:?}");
    assert!(matches!(claims[2], Ok(Claim::Duplicate(_))), "{claims:?}");
    assert_eq!(claims[3].as_ref().unwrap_err().kind(), ErrorKind::PayloadMismatch);
    assert!(matches!(claims[4], Ok(Claim::Duplicate(_))), "{claims:?}");
    let counts = inbox.counts();
    assert_eq!(
        (counts.claimed, counts.duplicate, counts.in_flight, counts.error),
        (2, 2, 0, 1)
    );
}

#[tokio::test]
async fn another_payload_with_the_same_id_is_an_error() {
    let inbox = inbox();
    let delivery = |payload| id("m").with_payload(payload);
    let bill = async |tx: &mut Tx| bill(tx, id("m")).await;
    assert!(is_processed(&inbox.process(delivery("10 EUR"), bill).await));
    let error = inbox.process(delivery("99 EUR"), bill).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PayloadMismatch);
    assert!(error.to_string().contains(&id("m").to_string()), "{error}");

    // With the same payload, or without any, the redelivery is a duplicate.
    for redelivery in [delivery("10 EUR"), Delivery::new(id("m"))] {
        assert!(matches!(
            inbox.process(redelivery, bill).await,
            Ok(Outcome::Duplicate(_))
        ));
    }
    assert!(is_processed(&process(&inbox, id("n")).await));
    assert!(
        inbox
            .process(id("n").with_payload("any"), bill)
            .await
            .unwrap()
            .may_acknowledge()
    );
}

#[tokio::test]
async fn counts_are_shared_by_clones_but_not_by_groups() {
    let inbox = inbox();
    let shipping = inbox.for_group("shipping").unwrap();
    for number in 0..10 {
        let id = id(&format!("{}", number % 7));
        let outcome = inbox.clone().process(id, async |_| Ok::<_, Error>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
    }
    let counts = inbox.counts();
    assert_eq!((counts.claimed, counts.duplicate), (7, 3));
    assert_eq!(shipping.counts(), inbox_core::Counts::default());
}
