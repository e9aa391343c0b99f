//! Handles *stale* deliveries: the broker delivered a message and then lost it, for example in a log truncation, while
//! we were still deciding whether to skip it.
//!
//! After the truncation, the checkpoint no longer lists that position as finished, so the message would run again. We
//! can still skip it if an older checkpoint lists it as finished and stores it as an anchor. An anchor (position, id
//! and publish time) identifies the exact message, whatever has happened to the log since.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::partition_gates::ReplayCheck;
use crate::checkpoints::ledger::{anchors_of, has_finished_anchor};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader};
use crate::checkpoints::shards::Shards;

/// Returns messages that look new to the `current` checkpoint, but that one of the `stored` checkpoints lists as
/// finished. A delivery of such a message may be a replay from before the log was truncated, so it must be checked
/// before it goes to a worker.
///
/// Only anchors qualify: the few messages that a checkpoint stores by position, id and publish time.
pub(crate) fn anchors_ahead(stored: &[Checkpoint], current: &Checkpoint) -> Vec<Anchor> {
    let mut ahead = Vec::new();
    for row in stored {
        ahead.extend(anchors_of(row).filter(|anchor| current.next <= anchor.position && row.covers(anchor.position)));
    }
    ahead
}

/// Returns whether to skip a delivery whose message the broker has lost since delivering it. We do if a stored
/// checkpoint lists that exact message (position, id and publish time) as finished. Cancel safe.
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
    // If the broker still has the message, leave the decision to the current checkpoint. Finding this one message in a
    // stored checkpoint is not enough to skip it then, because a checkpoint can mix messages from before and after the
    // log was replaced.
    if log.anchor_at(partition, anchor.position).await? == Some(*anchor) {
        return Ok(false);
    }
    if poll.forgotten().await?.contains(&anchor.id()) {
        return Ok(false);
    }
    shards.confirm_by_any_checkpoint(partition, proves_finished).await
}
