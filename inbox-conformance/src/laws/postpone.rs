//! A postponed message waits, and holds its key. Its attempt should not count.

use std::time::Duration;

use inbox_core::PendingState::Waiting;

use crate::context::{Check, Context, Problem, recommend};
use crate::pending::{Change, HOUR, LONG, POSTPONED, expect_same, ids_of};

pub(super) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("postpone").await?;
    cx.case(
        "a batch of a lost lease and two running messages, of which one has a follower",
        "postpone_batch ignores a token, the group, the delay or the reason, or counts the attempt",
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
    recommend(
        attempts == 0,
        "that a postponed attempt does not count",
        format!("{attempts} attempt(s)"),
    )
}
