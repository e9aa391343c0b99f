//! Handles *stale* deliveries, whose messages have disappeared from the broker's log since they were delivered.
//!
//! For example, the broker replays offset 100, which we finished long ago. Before we can skip the delivery, the log is
//! truncated to offset 90. We cut the checkpoint back as well, because new messages will reuse the offsets from 90 on.
//! The waiting delivery now looks new, and would run a second time.
//!
//! We [archive](crate::checkpoints::ledger::Ledger::to_archive) the checkpoint as it was before the truncation. If the
//! delivery matches a finished [anchor](Anchor) in that archive, we can still skip it.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::partition_gates::ReplayCheck;
use crate::checkpoints::ledger::{anchors_of, has_finished_anchor};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader};
use crate::checkpoints::shards::Shards;

/// Returns the messages at or above `current.next` that any `stored` checkpoint lists as finished.
///
/// When the broker's log is truncated, we cut the checkpoint back, but also
/// [archive](crate::checkpoints::ledger::Ledger::to_archive) the old one. Such messages then look new to `current`. A
/// delivery of one may still be on its way, and must not go straight to a worker.
///
/// Finds only [anchors](Anchor), because a checkpoint stores the ids of no other messages.
pub(crate) fn anchors_ahead(stored: &[Checkpoint], current: &Checkpoint) -> Vec<Anchor> {
    let mut ahead = Vec::new();
    for row in stored {
        ahead.extend(anchors_of(row).filter(|anchor| current.next <= anchor.position && row.covers(anchor.position)));
    }
    ahead
}

/// Returns whether a delivery can be skipped as finished, in the special case that its message has since disappeared
/// from the broker's log. Cancel safe.
///
/// Another message may reuse the position, so a stored checkpoint must list this exact message as finished: the same
/// position, id and publish time.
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
    // This function is only for messages that the log has lost. If the message is still there, the normal replay check
    // decides whether to skip it.
    if log.anchor_at(partition, anchor.position).await? == Some(*anchor) {
        // The one match above is too little proof here. A consumer that had not yet noticed a replaced log may have
        // stored this message in a checkpoint whose finished positions refer to the old log.
        return Ok(false);
    }
    if poll.forgotten().await?.contains(&anchor.id()) {
        return Ok(false);
    }
    shards.confirm_by_any_checkpoint(partition, proves_finished).await
}
