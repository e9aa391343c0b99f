//! A delivery is *stale* if the log has lost its message while it waited. Today's checkpoint then says nothing about it, but
//! the one from before the loss may have that very message as an anchor.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::lanes::Question;
use crate::checkpoints::ledger::{anchors_of, has_finished_anchor};
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader};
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
    log: &Reader,
    shards: &Shards,
    round: &Round<'_>,
    partition: &str,
    Question { anchor, subject }: &Question,
) -> Result<bool, Failure> {
    let proves = |row: &Checkpoint| has_finished_anchor(row, &*log.log, *anchor, subject);
    if !round.stored(partition).iter().any(proves) {
        return Ok(false);
    }
    // A checkpoint can have anchors of two logs, so a single one must not skip a message of today's.
    if log.anchor_at(partition, anchor.position).await? == Some(*anchor) {
        return Ok(false);
    }
    if round.forgotten().await?.contains(&anchor.id()) {
        return Ok(false);
    }
    shards.confirm_by_any_checkpoint(partition, proves).await
}
