//! Cross-checks for *unversioned* shards. If the application sets no `shard_version`, any restart may route messages to
//! different shards without notice.
//!
//! One shard's checkpoint then cannot prove that a message is finished. For example, a message routes to shard B, and
//! shard A lists it as finished on the assumption that B has processed it. B then loses the commit in a restore. After
//! a restart, the message routes to A, which would wrongly skip it in a replay.
//!
//! We therefore skip a replayed message without a record only if all shards [confirm](Confirmation) that it is
//! finished. If this shard lists it as finished and another does not, the consumer stops. Only the application knows
//! whether the routing has changed.
//!
//! For the checks before reprocessing a lost message, see [`peer_checkpoints`](super::peer_checkpoints).

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Error, ErrorKind};

use crate::broker::Log;
use crate::checkpoints::ledger::ReplayStatus;
use crate::checkpoints::servers::{Failure, ShardContext};

/// Whether all shards must agree that a replayed message is finished before we skip it, and if so, their checkpoints.
///
/// They must agree if they are [unversioned](self), because we then do not know which shard was responsible for the
/// message.
pub(crate) enum Confirmation {
    NotNeeded,
    Required {
        checkpoints: Vec<Checkpoint>,
        shards: usize,
    },
}

impl Confirmation {
    /// Returns whether we may skip a message that this shard's checkpoint lists as finished. If confirmation is
    /// `Required`, every other shard's checkpoint must list it as finished too.
    pub(crate) fn confirms_finished(&self, log: &dyn Log, position: u64, subject: &str) -> bool {
        let Self::Required { checkpoints, shards } = self else {
            return true;
        };
        let confirms =
            |checkpoint: &&Checkpoint| ReplayStatus::of(checkpoint, log, position, subject) == ReplayStatus::Finished;
        checkpoints.iter().filter(confirms).count() == *shards
    }

    /// Returns the positions of messages that were routed to another shard, and that it reports as never processed. If
    /// such a message is now delivered to this shard, the routing must have changed.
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

/// Returns the error that stops the consumer when a message has no record and this shard's checkpoint lists it as
/// finished, but another shard's does not.
pub(crate) fn disagreement_error(shard: &ShardContext, partition: &str, position: u64) -> Failure {
    let text = format!(
        "the shards of the group {} disagree on whether it may have processed position {position} of {partition}, for example \
         after a restore; start with `Consumer::shard_version(0)` if no message has moved to another shard since the backup, and \
         otherwise with a higher version. To process all replayed messages without a record, run `inbox checkpoints reset`",
        shard.store.group()
    );
    Failure::Loss(Error::new(ErrorKind::Store, text))
}
