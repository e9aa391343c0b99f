//! A delivery is *stale* if the log has lost its message while it waited. Today's checkpoint then says nothing about it, but
//! the one from before the loss may have that very message as an anchor.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::partition_gates::ReplayCheck;
use crate::checkpoints::ledger::{anchors_of, has_finished_anchor};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader};
use crate::checkpoints::shards::Shards;

/// Returns the anchors of the `stored` checkpoints whose deliveries need a question, although they may be new to `current`.
pub(crate) fn anchors_ahead(stored: &[Checkpoint], current: &Checkpoint) -> Vec<Anchor> {
    let mut ahead = Vec::new();
    for row in stored {
        ahead.extend(anchors_of(row).filter(|anchor| current.next <= anchor.position && row.covers(anchor.position)));
    }
    ahead
}

/// Returns whether a delivery is stale, and known to be finished. Cancel safe.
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
    // A checkpoint can have anchors of two logs, so a single one must not skip a message of today's.
    if log.anchor_at(partition, anchor.position).await? == Some(*anchor) {
        return Ok(false);
    }
    if poll.forgotten().await?.contains(&anchor.id()) {
        return Ok(false);
    }
    shards.confirm_by_any_checkpoint(partition, proves_finished).await
}
