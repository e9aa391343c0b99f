//! Without a shard version, messages may have moved at any start. A checkpoint then proves nothing about a message by itself:
//! it may have covered that on trust in a shard that has lost it since. So the shards check each other.
//!
//! A replay is skipped where all shards [confirm](Confirmation) that. If they disagree on a message without a record, the
//! consumer stops, because only the application knows whether it has moved. For gaps, see [`peer_checkpoints`](super::peer_checkpoints).

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Error, ErrorKind};

use crate::broker::Log;
use crate::checkpoints::ledger::ReplayStatus;
use crate::checkpoints::servers::{Failure, ShardContext};

/// What the checkpoints of all shards say about the waiting deliveries of a partition.
pub(crate) enum Confirmation {
    NotNeeded,
    Required {
        checkpoints: Vec<Checkpoint>,
        shards: usize,
    },
}

impl Confirmation {
    /// Returns whether a message that this shard's checkpoint covers is finished.
    pub(crate) fn confirms_finished(&self, log: &dyn Log, position: u64, subject: &str) -> bool {
        let Self::Required { checkpoints, shards } = self else {
            return true;
        };
        let confirms =
            |checkpoint: &&Checkpoint| ReplayStatus::of(checkpoint, log, position, subject) == ReplayStatus::Finished;
        checkpoints.iter().filter(confirms).count() == *shards
    }

    /// Returns what other shards than that of `own` have left out. If such a message arrives here, it has moved.
    pub(crate) fn left_out_elsewhere(&self, own: &Checkpoint) -> Ranges {
        let Self::Required { checkpoints, .. } = self else {
            return Ranges::default();
        };
        let mut all: Ranges = checkpoints
            .iter()
            .flat_map(|checkpoint| checkpoint.left_out.iter())
            .collect();
        all.remove(own.left_out.iter());
        all
    }
}

/// Ends the consumer at a message without a record, which its shard covers and another one does not.
pub(crate) fn disagreement_error(shard: &ShardContext, partition: &str, position: u64) -> Failure {
    let text = format!(
        "the shards of the group {} disagree on whether it may have processed position {position} of {partition}, for example \
         after a restore; start with `Consumer::shard_version(0)` if no message has moved to another shard since the backup, and \
         otherwise with a higher version. To process all replayed messages without a record, run `inbox checkpoints reset`",
        shard.store.group()
    );
    Failure::Loss(Error::new(ErrorKind::Store, text))
}
