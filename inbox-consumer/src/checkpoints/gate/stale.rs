//! Handles *stale* deliveries, whose messages the log lost while they were held, as in a truncation during a replay.
//!
//! The current checkpoint no longer covers a stale delivery, so it would run again. We can still skip it if a
//! checkpoint from before the truncation has exactly that message (position, id and publish time) as a finished anchor.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::partition_gates::ReplayCheck;
use crate::checkpoints::ledger::{anchors_of, has_finished_anchor};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader};
use crate::checkpoints::shards::Shards;

/// Returns the finished messages at or above `current.next` that any `stored` checkpoint keeps as anchors. A delivery
/// of such a message looks new to `current`, but may be a replay from before a truncation, so the gate must hold it for
/// a check.
pub(crate) fn anchors_ahead(stored: &[Checkpoint], current: &Checkpoint) -> Vec<Anchor> {
    let mut ahead = Vec::new();
    for row in stored {
        ahead.extend(anchors_of(row).filter(|anchor| current.next <= anchor.position && row.covers(anchor.position)));
    }
    ahead
}

/// Returns whether a held delivery's message is gone from the log, but a stored checkpoint proves that it is finished.
/// Cancel safe.
pub(super) async fn is_finished(
    log: &LogReader,
    shards: &Shards,
    poll: &ShardPoll<'_>,
    partition: &str,
    ReplayCheck { anchor, subject }: &ReplayCheck,
) -> Result<bool, Failure> {
    let proves_finished = |row: &Checkpoint| has_finished_anchor(row, &*log.inner, *anchor, subject);
    if !poll.stored(partition).iter().any(proves_finished) {
        return Ok(false);
    }
    // If the log still has the message, the delivery is not stale and the normal rules apply. One matching anchor is
    // not enough to skip a message of the current log, because a checkpoint can mix anchors from two logs.
    if log.anchor_at(partition, anchor.position).await? == Some(*anchor) {
        return Ok(false);
    }
    if poll.forgotten().await?.contains(&anchor.id()) {
        return Ok(false);
    }
    shards.confirm_by_any_checkpoint(partition, proves_finished).await
}
