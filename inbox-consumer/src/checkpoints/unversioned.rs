//! Without a shard version, messages may have moved at any start. A checkpoint then proves nothing about a message by itself:
//! it may have covered that on trust in a shard that has lost it since. So the shards check each other.
//!
//! A replay is skipped where all shards [confirm](Confirmation) that. If they disagree on a message without a record, the
//! consumer stops, because only the application knows whether it has moved. For gaps, see [`witnesses`](super::witnesses).

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Error, ErrorKind};

use super::Question;
use super::replay::Past;
use super::resharding::Resharding;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use crate::broker::LogPosition;

/// What the checkpoints of all shards say about waiting deliveries.
pub(super) enum Confirmation {
    NotNeeded,
    Votes(Vec<Checkpoint>),
}

impl Confirmation {
    /// Returns `None` if the deliveries have to wait for another keeper. Cancel safe.
    pub(super) async fn read(
        setup: &Setup,
        resharding: &Resharding,
        log: &Reader,
        replayed: &[&Question],
    ) -> Result<Option<Self>, Failure> {
        if replayed.is_empty() || !setup.shards.are_unversioned() {
            return Ok(Some(Self::NotNeeded));
        }
        let partitions = replayed.iter().map(|one| &one.position.partition).collect();
        Ok(resharding.votes(log, &partitions).await?.map(Self::Votes))
    }

    /// Returns whether a delivery that this shard's checkpoint covers is finished.
    pub(super) fn holds_for(&self, setup: &Setup, log: &Reader, question: &Question) -> bool {
        let confirms = |vote: &&Checkpoint| question.past(vote, &*log.log) == Past::Finished;
        matches!(self, Self::NotNeeded) || self.votes(question).filter(confirms).count() == setup.shards.count()
    }

    /// Returns what other shards than that of `own` have left out in a delivery's partition. If such a message arrives here, it
    /// has moved.
    pub(super) fn left_out_elsewhere(&self, question: &Question, own: &Checkpoint) -> Ranges {
        let mut all: Ranges = self.votes(question).flat_map(|vote| vote.left_out.iter()).collect();
        all.remove(own.left_out.iter());
        all
    }

    fn votes(&self, question: &Question) -> impl Iterator<Item = &Checkpoint> {
        let all = if let Self::Votes(all) = self { &all[..] } else { &[] };
        all.iter()
            .filter(|vote| *vote.partition == *question.position.partition)
    }
}

/// Ends the consumer at a message without a record, which its shard covers and another one does not.
pub(super) fn disagreement(setup: &Setup, LogPosition { partition, position }: &LogPosition) -> Failure {
    let text = format!(
        "the shards of the group {} disagree on whether it may have processed position {position} of {partition}, for example \
         after a restore; start with `Consumer::shard_version(0)` if no message has moved to another shard since the backup, and \
         otherwise with a higher version. To process all replayed messages without a record, run `inbox checkpoints reset`",
        setup.store.group()
    );
    Failure::Loss(Error::new(ErrorKind::Store, text))
}
