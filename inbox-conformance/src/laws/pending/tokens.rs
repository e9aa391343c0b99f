//! Tests that every method rejects a stale fencing token, however the token became stale.

use std::time::Duration;

use inbox_core::PendingState::Waiting;
use inbox_core::{Lease, PendingChange, Revision};

use super::changes::change;
use crate::Law;
use crate::applicability::can_test;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, UNKNOWN_CAUSE, expect};
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Fail, Finish, Forget, Mark, Move, Park, Release, Renew, Repair, Retry, Set,
    Settle, Take, TakeFor,
};
use crate::operation::{ExcludedOperations, LANE, no_lease};
use crate::pending::{EXPIRED, HOUR, LONG};

const PARK: Operation = Park(Waiting, true);
const NOW: Duration = Duration::ZERO;

/// Pairs of operation sequences: the first obtains a lease on a message, and the second invalidates that lease.
const LEASE_LOSSES: &[(&[Operation], &[Operation])] = &[
    (&[PARK, TakeFor(EXPIRED)], &[Take]),
    (&[PARK, TakeFor(EXPIRED)], &[TakeFor(EXPIRED)]),
    (&[PARK, Take], &[Fail(Some(HOUR))]),
    (&[PARK, Take], &[Fail(None)]),
    (&[PARK, Take], &[Fail(None), Discard]),
    (&[PARK, Take], &[Fail(None), Retry, Take]),
    (&[PARK, Take], &[Release]),
    (&[PARK, Take], &[Move(LANE, HOUR)]),
    (&[PARK, Take], &[Block]),
    (&[PARK, Take], &[Cancel]),
    (&[PARK, Take], &[Settle, Forget, PARK, Take]),
    (&[Set(NOW), Take], &[Set(NOW), Take]),
    (&[Acquire(EXPIRED)], &[Acquire(LONG)]),
    (&[Acquire(EXPIRED)], &[PARK, Take]),
    (&[Acquire(LONG)], &[Fail(Some(HOUR))]),
    (&[Acquire(LONG)], &[Release]),
];

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("tokens").await?;
    let excluded = consumer.excluded_operations().await?;
    for (number, &(gain, loss)) in LEASE_LOSSES.iter().enumerate() {
        if loss.iter().any(|&operation| excluded.contains(operation)) {
            continue;
        }
        let consumer = consumer.of_group(&format!("tokens {number}"));
        let id = cx.new_id();
        cx.case(
            format!("message {id}, leased through {gain:?}, after losing that lease through {loss:?}"),
            UNKNOWN_CAUSE,
        );
        let lost = consumer.apply_history(gain, no_lease(id)).await?;
        consumer.apply_history(loss, lost).await?;
        expect_rejected(&consumer, lost, &excluded, "accepts a stale fencing token").await?;
    }

    cx.case("a running message, and fencing tokens that it never had", UNKNOWN_CAUSE);
    let lease = consumer.apply_history(&[PARK, Take], no_lease(cx.new_id())).await?;
    for token in [lease.token + 1, lease.token ^ (1 << 32)] {
        expect_rejected(
            &consumer,
            Lease { token, ..lease },
            &excluded,
            "does not compare tokens exactly",
        )
        .await?;
    }
    expect_rejected(&consumer.of_group("Tokens"), lease, &excluded, "ignores the group").await?;
    let id = cx.new_id();
    expect_rejected(&consumer, Lease { id, ..lease }, &excluded, "ignores the id").await?;
    let kept = consumer.settle_all(&[lease]).await;
    kept.because("one of these calls ended the lease of another message")?;

    if can_test(Law::Changes, cx) {
        revisions(&consumer.of_group("dead"), &[Take, Fail(None)], &excluded).await?;
        revisions(&consumer.of_group("discarded"), &[Take, Fail(None), Discard], &excluded).await?;
    }
    Ok(())
}

/// Checks that every method that takes a lease rejects `lease` and changes nothing.
async fn expect_rejected(consumer: &Consumer, lease: Lease, excluded: &ExcludedOperations, mistake: &str) -> Check {
    let cx = &consumer.cx;
    let store = consumer.pending()?;
    let key = consumer.key(lease.id);
    let read = || async { Ok((consumer.store.find(&key).await?, store.find_pending(&key).await?)) };
    let before = cx.retry(read).await?;
    for operation in [
        Settle,
        Renew(2 * LONG),
        Release,
        Fail(Some(HOUR)),
        Fail(None),
        Block,
        Move(LANE, HOUR),
        Mark,
        Finish,
    ] {
        if excluded.contains(operation) {
            continue;
        }
        let method = consumer.method_for(operation);
        let cause = format!("`{method}` {mistake}");
        cx.step(format!(
            "ran {operation:?} with `{method}` for {key}, using the token {}",
            lease.token
        ));
        let succeeded = consumer.perform_with_retries(operation, lease).await?.succeeded;
        expect(
            !succeeded,
            "the store to reject the lease",
            "a call that accepted the lease",
        )
        .because(&cause)?;
        let after = cx.retry(read).await?;
        expect(
            after == before,
            format!("the unchanged state {before:?}"),
            format!("{after:?}"),
        )
        .because(&cause)?;
    }
    Ok(())
}

/// Checks that the store rejects an operator's change if the message has changed since the operator looked at it.
///
/// The operator sees a failed message. The message is then retried and ends up in the same state, so only its fencing
/// token differs. The operator's retry, discard, restore or repair must now be rejected.
async fn revisions(consumer: &Consumer, round: &[Operation], excluded: &ExcludedOperations) -> Check {
    let cx = &consumer.cx;
    let lease = no_lease(consumer.cx.new_id());
    cx.case(
        format!(
            "a message that an operator listed after {round:?}, and that has gone through those operations again since"
        ),
        UNKNOWN_CAUSE,
    );
    consumer.apply_history(&[&[PARK], round].concat(), lease).await?;
    let shown = consumer.find_pending(lease.id).await?;
    let shown = shown.ok_or_else(|| Problem::new("a pending message", "none"))?;
    consumer.apply_history(&[&[Retry], round].concat(), lease).await?;
    let changes = [PendingChange::Retry, PendingChange::Discard, PendingChange::Restore];
    for wanted in changes.into_iter().filter(|wanted| wanted.applies_to(&shown)) {
        let rejected = change(consumer, wanted, &[Revision::from(&shown)], &[false]).await;
        rejected.because("`change_batch` accepts a stale fencing token")?;
    }
    if !excluded.contains(Repair) {
        let store = consumer.pending()?;
        cx.step("called `repair`");
        let is_repaired = cx.retry(|| store.repair(&shown)).await?;
        expect(!is_repaired, "false", true).because("`repair` accepts a stale fencing token")?;
    }
    consumer.expect_pending(lease.id, shown.state, 1).await.map(drop)
}
