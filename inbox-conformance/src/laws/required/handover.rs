//! Tests that while a claim can still roll back, no other claim of that message returns `Duplicate`.

use inbox_core::Claim;

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("handover").await?;
    let other = cx.consumer("handover").await?;
    for (one, other) in one.with_both_methods().iter().zip(other.with_both_methods()) {
        for ending in ["committed", "rolled back", "dropped"] {
            hand_over(cx, one, &other, ending).await?;
        }
    }
    Ok(())
}

async fn hand_over(cx: &Context, one: &Consumer, other: &Consumer, ending: &str) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in an open transaction while others process it"),
        "Duplicate is returned for an uncommitted claim, so the message is lost if that claim rolls back",
    );
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, id).await?;
    one.write_effect(&mut tx, id).await?;
    cx.step("3 other consumers began to process the message");
    let mut others = Tasks::start((0..3).map(|_| {
        let other = other.clone();
        async move { other.process(id).await }
    }));
    let mut claims = others.within(cx.head_start()).await?;
    // Our claim is still uncommitted, so the others normally must not get `Duplicate`. But a store that detects
    // conflicts only at commit lets one of them get `New` and commit before us. `Duplicate` is then correct for the
    // rest.
    let early_duplicate = claims.iter().any(Claim::is_duplicate) && !claims.iter().any(Claim::is_new);
    expect(!early_duplicate, "they wait, or get InFlight", "Duplicate")?;

    cx.step(format!("the transaction was {ending}"));
    let mut committed = 0;
    match ending {
        "committed" => committed += usize::from(one.try_commit(tx).await?),
        "rolled back" => one.store.rollback(tx).await?,
        _ => drop(tx),
    }
    cx.step("waited for the other consumers");
    claims.extend(others.join().await?);
    committed += claims.iter().filter(|claim| claim.is_new()).count();
    expect(
        committed == 1,
        "exactly one consumer commits the message",
        format!("{committed} did"),
    )
    .because("a waiting claim does not look for the record again after the other transaction has ended")?;
    cx.expect_effects(id, 1).await
}
