//! Tests that while a claim can still roll back, no other claim of that message returns `Duplicate`.

use std::time::Duration;

use inbox_core::Claim;

use crate::Law;
use crate::applicability::can_test;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Tasks, expect};
use crate::gap::Hook;

/// The longest time for which the test keeps a claim open so that another claim runs into its lock timeout.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(60);

/// The shortest such time, so that the other claim can run even if the store's `longest_wait` is zero.
const MIN_HOLD: Duration = Duration::from_secs(2);

/// The longest lock timeout that the test waits for. The fix for [`Hook::LongestWait`] quotes this value.
const MAX_LOCK_TIMEOUT: Duration = Duration::from_secs(50);

/// How long a store with a longer lock timeout gets to show that its claims do not wait at all.
const HOLD_WITHOUT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("handover").await?;
    let other = cx.consumer("handover").await?;
    for (one, other) in one.with_both_methods().iter().zip(other.with_both_methods()) {
        for ending in ["committed", "rolled back", "dropped"] {
            hand_over(cx, one, &other, ending).await?;
        }
    }
    if needs_lock_timeout_case(cx) {
        beyond_the_lock_timeout(cx, &one, &other).await?;
    }
    Ok(())
}

/// The case takes seconds, so we skip it where it cannot change the verdict.
///
/// If the fixture has neither a server address nor a reason to skip `network`, the store is not verified anyway. For a
/// `KeyValue` database in this process, our own adapter turns lock errors into claim results.
fn needs_lock_timeout_case(cx: &Context) -> bool {
    cx.fixture().server_address().is_some() || !(can_test(Law::Network, cx) || cx.fixture().is_key_value())
}

/// Keeps a claim open until a second claim gives up waiting.
async fn beyond_the_lock_timeout(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let lock_timeout = other.store.longest_wait();
    let can_reach_timeout = lock_timeout <= MAX_LOCK_TIMEOUT;
    let hold = if can_reach_timeout {
        (2 * lock_timeout).clamp(MIN_HOLD, MAX_HOLD)
    } else {
        HOLD_WITHOUT_TIMEOUT
    };
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in a transaction that stays open for longer than the lock timeout"),
        "`try_claim` treats a lock timeout as a duplicate, so the message is lost if the first claim rolls back. \
         Return InFlight or `ErrorKind::Busy`",
    );
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, id).await?;
    cx.step("another consumer claimed the message");
    let other = other.clone();
    let second_claim = async move {
        let Ok(mut tx) = other.store.begin().await else {
            return Ok(false);
        };
        let claim = other.try_claim(&mut tx, id.into()).await;
        Ok(claim.is_ok_and(|claim| claim.is_duplicate()))
    };
    let is_duplicate = Tasks::start([second_claim]).within(hold).await?.pop();
    if is_duplicate.is_none() && !can_reach_timeout {
        cx.note_gap(
            Hook::LongestWait,
            "a lock timeout counts as a duplicate, so the message is lost",
        );
    }
    expect(
        is_duplicate != Some(true),
        "the other consumer to wait, or to get InFlight or an error",
        "Duplicate",
    )?;
    // Ignore rollback errors, because the database may have ended such a long transaction itself.
    let _ = one.store.rollback(tx).await;
    one.expect_new(id).await
}

async fn hand_over(cx: &Context, one: &Consumer, other: &Consumer, ending: &str) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, claimed in an open transaction while other consumers process it"),
        "`try_claim` returns Duplicate for an uncommitted claim, so the message is lost if that claim rolls back",
    );
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, id).await?;
    one.write_effect(&mut tx, id).await?;
    cx.step("3 other consumers started to process the message");
    let mut others = Tasks::start((0..3).map(|_| {
        let other = other.clone();
        async move { other.process(id).await }
    }));
    let mut claims = others.within(cx.head_start()).await?;
    // Our claim is still uncommitted, so the others normally must not get `Duplicate`. But a store that detects
    // conflicts only at commit lets one of them get `New` and commit before us. `Duplicate` is then correct for the
    // rest.
    let early_duplicate = claims.iter().any(Claim::is_duplicate) && !claims.iter().any(Claim::is_new);
    expect(
        !early_duplicate,
        "the other consumers to wait, or to get InFlight",
        "Duplicate",
    )?;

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
        "exactly one consumer to commit the message",
        format!("{committed} consumers committed"),
    )
    .because("a claim that had to wait does not check for the record again after the other transaction ends")?;
    cx.expect_effects(id, 1).await
}
