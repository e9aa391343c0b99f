//! Tests that a postponed message waits and keeps blocking its ordering key. Postponing does not count as an attempt,
//! and `bring_forward` makes the message due early.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::Waiting;

use crate::context::{Because, Check, Context, Problem, expect};
use crate::pending::{Change, HOUR, LONG, POSTPONED, expect_same, ids_of};

pub(crate) async fn law(cx: &Context) -> Check {
    let brought = bring_forward(cx).await?;
    let consumer = cx.consumer("postpone").await?;
    cx.case(
        "a batch with a lost lease and two running messages, one of which has a later message with its ordering key",
        "`postpone_batch` ignores a token, the group, the delay or the reason, or counts the attempt; or \
         `bring_forward` does nothing",
    );
    let messages = consumer.messages(&[None, None, Some("a"), Some("a")]);
    let ids = ids_of(&messages);
    consumer.park(&messages, Duration::ZERO).await?;
    let leases = consumer.take_these(&ids[..3], LONG).await?;
    consumer.change(Change::Release(leases[0]), true).await?;
    consumer.postpone_batch(&[], HOUR, &[]).await?;
    consumer
        .of_group("other")
        .postpone_batch(&leases, HOUR, &[false; 3])
        .await?;
    consumer.postpone_batch(&leases, HOUR, &[false, true, true]).await?;
    consumer.expect_lost(leases[2]).await?;

    let lease = consumer.take_only(ids[0], LONG).await?;
    consumer.postpone_batch(&leases[..1], HOUR, &[false]).await?;
    consumer.postpone_batch(&[lease], Duration::ZERO, &[true]).await?;
    consumer.take_only(ids[0], LONG).await?;
    let found = consumer.find_pending(ids[2]).await?;
    let found = found.ok_or_else(|| Problem::new("a pending message", "none"))?;
    expect_same(&[(found.state, found.error.as_str())], &[(Waiting, POSTPONED)])?;
    if consumer.try_advance_clock(2 * HOUR).await? {
        consumer.take_these(&ids[1..3], LONG).await?;
    }
    let attempts = found.message.attempt;
    expect(
        attempts == 0,
        "a postponed run not to count as an attempt",
        format!("{attempts} attempt(s)"),
    )?;
    // `brought` is out of three postponed messages. Require only what the default `bring_forward` does: it skips the
    // message that has already used attempts, which leaves two. In a store without `Checkpoints`, it cannot read the
    // store's clock, and does nothing.
    let min_expected = if consumer.store.checkpoints().is_some() { 2 } else { 0 };
    expect(
        brought >= min_expected,
        "`bring_forward` to make postponed messages due",
        brought,
    )
}

/// Tests `bring_forward`, which makes postponed messages due now. Returns how many messages became due.
///
/// A store may skip postponed messages, so we do not require a minimum here. We check that it changes only postponed
/// messages, and only their due time.
async fn bring_forward(cx: &Context) -> Check<usize> {
    let consumer = cx.consumer("bring forward").await?;
    cx.case(
        "postponed messages, a scheduled message, a failed message, and a later message with the same ordering key",
        "`bring_forward` ignores the group, the reason, the earliest time or the limit, or resets the attempts",
    );
    let mut messages = consumer.messages(&[None, Some("a"), None, None, None, Some("a")]);
    for message in &mut messages[..3] {
        POSTPONED.clone_into(&mut message.error);
    }
    messages[2].message.attempt = 3;
    messages[3].error = format!("{POSTPONED}, and it has failed");
    for (hours, message) in [2, 3, 4, 1, 1, 0].into_iter().zip(&messages) {
        consumer.park(std::slice::from_ref(message), hours * HOUR).await?;
    }
    let ids = ids_of(&messages);
    consumer.take_these(&[], LONG).await?;

    let store = consumer.pending()?;
    let bring = async |group, from, limit| {
        cx.step(format!("called `bring_forward` with a limit of {limit}"));
        cx.retry(|| store.bring_forward(group, POSTPONED, from, limit)).await
    };
    let other = consumer.of_group("other");
    let last = consumer.find_pending(ids[2]).await?.and_then(|last| last.available_at);
    let last = last.ok_or_else(|| Problem::new("a waiting message", "none"))?;
    expect_same(&bring(&other.group, SystemTime::UNIX_EPOCH, 9).await?, &[])?;
    expect_same(&bring(&consumer.group, last + HOUR, 9).await?, &[])?;
    let mut brought = bring(&consumer.group, SystemTime::UNIX_EPOCH, 1).await?;
    expect(brought.len() <= 1, "at most one message", brought.len())?;
    brought.extend(bring(&consumer.group, SystemTime::UNIX_EPOCH, 9).await?);

    let taken = consumer.take(9, LONG).await?;
    expect(
        taken.len() == brought.len(),
        format!("{} due message(s)", brought.len()),
        taken.len(),
    )?;
    for pending in &taken {
        let parked = messages[..3]
            .iter()
            .find(|parked| parked.message.id == pending.message.id);
        let parked = parked.ok_or_else(|| Problem::new("only postponed messages", pending.message.id.to_string()))?;
        expect_same(&[pending.message.attempt], &[parked.message.attempt + 1])?;
    }
    // The messages are now running, but still look postponed: their error text is unchanged, and `available_at` (now
    // the lease expiry) is in the future. If `bring_forward` made them due, they would be dequeued twice.
    bring(&consumer.group, SystemTime::UNIX_EPOCH, 9).await?;
    let again = ids_of(&consumer.take(9, LONG).await?);
    let is_taken_twice = ids_of(&taken).iter().any(|id| again.contains(id));
    expect(!is_taken_twice, "no change to a running message", "one")
        .because("`bring_forward` ignores the state, and ends a lease")?;
    Ok(taken.len())
}
