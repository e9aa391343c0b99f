//! Tests that the store saves the fingerprint (payload hash) of a message's first delivery, and returns it with every
//! later `Duplicate` result.

use inbox_core::{Claim, Delivery, Fingerprint};

use crate::Law;
use crate::applicability::can_test;
use crate::consumer::{Consumer, claim_name};
use crate::context::{Check, Context, Problem, expect};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("fingerprint").await?;
    for first in consumer.with_both_methods() {
        for stored in [Some(Fingerprint::of("one")), None] {
            stored_once(cx, &first, stored).await?;
        }
    }
    if can_test(Law::Groups, cx) {
        for consumer in consumer.with_both_methods() {
            in_two_groups(cx, &consumer).await?;
        }
    }
    in_a_batch(cx, &consumer).await
}

async fn in_two_groups(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in two groups with different fingerprints, and then claimed again in both"),
        "a duplicate claim reads the record by message id alone, so it can return another group's fingerprint",
    );
    let groups = ["one", "another"].map(|name| (consumer.of_group(name), id.with_payload(name)));
    for (group, delivery) in &groups {
        let mut tx = group.begin().await?;
        group.claim_new(&mut tx, *delivery).await?;
        group.commit(tx).await?;
    }
    for (group, delivery) in &groups {
        let mut tx = group.begin().await?;
        expect_reported(&group.claim(&mut tx, *delivery).await?, delivery.fingerprint())?;
        group.rollback(tx).await?;
    }
    Ok(())
}

async fn stored_once(cx: &Context, first: &Consumer, stored: Option<Fingerprint>) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed with {} and {}", first.method(), show(stored)),
        "`try_claim` or `try_claim_batch` does not write or read the fingerprint, or a later delivery overwrites it",
    );
    let delivery = |fingerprint: Option<Fingerprint>| match fingerprint {
        Some(fingerprint) => Delivery::new(id).with_fingerprint(fingerprint),
        None => Delivery::new(id),
    };
    let mut tx = first.begin().await?;
    first.claim_new(&mut tx, delivery(stored)).await?;
    first.commit(tx).await?;
    for consumer in first.with_both_methods() {
        for later in [Some(Fingerprint::of("another")), None] {
            let mut tx = consumer.begin().await?;
            let claim = consumer.claim(&mut tx, delivery(later)).await?;
            consumer.commit(tx).await?;
            expect_reported(&claim, stored)?;
        }
    }
    cx.step("looked up the record");
    let found = first.find(id).await?.and_then(|record| record.fingerprint);
    expect(found == stored, format!("a record with {}", show(stored)), show(found))
}

async fn in_a_batch(cx: &Context, consumer: &Consumer) -> Check {
    let deliveries: Vec<Delivery> = cx
        .new_ids(3)
        .into_iter()
        .zip(["a", "b", "c"])
        .map(|(id, payload)| id.with_payload(payload))
        .collect();
    cx.case(
        "a batch of three messages with different payloads",
        "`try_claim_batch` stores or returns the fingerprints in a different order than the ids",
    );
    for _ in 0..2 {
        let mut tx = consumer.begin().await?;
        cx.step("claimed the batch and committed");
        let claims = consumer
            .store
            .try_claim_batch(&mut tx, &consumer.group, &deliveries)
            .await?;
        for (claim, delivery) in claims.iter().zip(&deliveries).filter(|(claim, _)| !claim.is_new()) {
            expect_reported(claim, delivery.fingerprint())?;
        }
        consumer.commit(tx).await?;
    }
    Ok(())
}

fn expect_reported(claim: &Claim, stored: Option<Fingerprint>) -> Check {
    let Claim::Duplicate(processed) = claim else {
        return Err(Problem::new("Duplicate", claim_name(claim)));
    };
    let reported = processed.fingerprint;
    expect(
        reported == stored,
        format!("Duplicate with {}", show(stored)),
        show(reported),
    )
}

fn show(fingerprint: Option<Fingerprint>) -> String {
    fingerprint.map_or("no fingerprint".into(), |fingerprint| {
        format!("the fingerprint {fingerprint}")
    })
}
