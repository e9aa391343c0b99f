//! Chooses the checkpoint to use when we start reading a partition: a new one, the stored one, or an
//! [archive](Ledger::to_archive).

use inbox_core::Checkpoint;
use inbox_core::for_consumers::{Canary, GroupNotes};
use inbox_core::operators::{Anchor, Sharding};

use super::task_context::TaskContext;
use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{
    AbsenceReason, ArchiveReason, IdChange, Ledger, LogMatch, OtherIds, PartitionKind, PartitionObservation,
    is_archive_of,
};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};

/// Creates a checkpoint for a partition that has none.
///
/// `has_had_checkpoint` means that this process was already using a checkpoint for the partition, which an operator's
/// reset or a database restore has since removed.
pub(super) async fn first_checkpoint(
    log: &LogReader,
    TaskContext { shard, shards, .. }: &TaskContext<'_>,
    poll: &ShardPoll<'_>,
    observation: &PartitionObservation<'_>,
    sharding: Sharding,
    has_had_checkpoint: bool,
) -> Result<Ledger, Failure> {
    let (progress, partition) = (observation.progress, &*observation.progress.partition);
    let own_acks = progress.own_since.filter(|since| *since < progress.floor);
    let absence = match (
        poll.reset_at(partition).await,
        own_acks.zip(poll.database_name.as_ref()),
    ) {
        (Some(_), _) if has_had_checkpoint => AbsenceReason::Reset(u64::MAX),
        (Some(position), _) => AbsenceReason::Reset(position),
        // The broker says that consumers of this database have acked messages. A consumer normally writes a checkpoint
        // before it processes its first delivery, so we assume that one existed and a restore has lost it.
        (None, Some((position, name))) if shards.has_never_been_sharded(sharding) => {
            let first = log
                .read(partition, position..progress.floor)
                .await?
                .messages
                .into_iter()
                .next();
            let published_at = first.and_then(|first| first.message.published_at);
            AbsenceReason::Lost {
                position,
                delivered_after: published_at.map_or(name.since, |time| time.min(observation.now).max(name.since)),
            }
        }
        (None, _) => {
            shards.resharding.check_missing_checkpoint(shard, partition).await?;
            AbsenceReason::Unknown
        }
    };
    let others = poll.stored(partition);
    let mut ledger = Ledger::initial(&log.subscription, observation, sharding, absence, others);
    if others.is_empty() && has_old_records(shard, poll) {
        // This partition is new to us, but the group is old, so it may have just switched to a mirror of its old log.
        // The mirrored messages would be acked as duplicates, and get no new records. Once a purge deleted their
        // original records, we would take those messages for lost and run them again. To prevent that, mark all
        // messages up to the log's current end as possible duplicates.
        let end = match log.end(partition).await {
            // Mark every position, rather than block deliveries until the broker responds.
            Err(Failure::Log(_)) => u64::MAX,
            end => end?,
        };
        ledger.mark_possible_mirror(end);
    }
    Ok(ledger)
}

/// Returns whether the group has been running for so long that purges have deleted records, or soon may.
fn has_old_records(shard: &ShardContext, poll: &ShardPoll<'_>) -> bool {
    let min_age = shard.retention.map_or(GroupNotes::INTERVAL, |retention| retention / 2);
    let is_old = |canary: &Canary| poll.now.duration_since(canary.at).is_ok_and(|age| age > min_age);
    poll.notes.canary_died_at.is_some() || poll.notes.canaries.iter().any(is_old)
}

/// The [archives](Ledger::to_archive) of one partition's checkpoint, for one subscription.
pub(super) struct ArchivedCheckpoints<'f> {
    all: Vec<&'f Checkpoint>,
    /// The archive that we resumed from, for `clean_up` to delete. `None` if we resumed from no archive, or if the
    /// archive must be kept because the broker's log matches only part of it.
    returned: Option<&'f Checkpoint>,
}

impl<'f> ArchivedCheckpoints<'f> {
    pub(super) fn of(subscription: &str, stored: &'f [Checkpoint]) -> Self {
        Self {
            all: stored.iter().filter(|row| is_archive_of(subscription, row)).collect(),
            returned: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Brings the checkpoint in `ledger` in line with the broker's log, which may have been truncated or replaced.
    /// `own` says how well that checkpoint matches the log.
    ///
    /// 1. Looks for an archive that matches more of the log, as when the broker has gone back to an earlier log.
    /// 2. Archives the current checkpoint, if it may be needed again.
    /// 3. Switches `ledger` to the better archive, if there is one, and drops the positions that the log no longer
    ///    matches.
    ///
    /// Returns `false` if the write in step 2 loses its compare-and-swap.
    pub(super) async fn follow_log(
        &mut self,
        log: &LogReader,
        poll: &ShardPoll<'_>,
        observation: &PartitionObservation<'_>,
        ledger: &mut Ledger,
        own: LogMatch,
    ) -> Result<bool, Failure> {
        let mut best = None;
        let mut until = own.recognized_until(ledger.row());
        for archive in &self.all {
            if until < archive.recognized_until() {
                let log_match = verify_anchors(log, archive, &[], observation.unacked()).await?;
                if until < log_match.recognized_until(archive) {
                    best = Some((*archive, log_match));
                    until = log_match.recognized_until(archive);
                }
            }
        }
        // The broker may go back to the old log, or get its data files back.
        let is_replaced =
            matches!(own, LogMatch::Diverged { .. } | LogMatch::Empty) || (best.is_some() && own != LogMatch::Same);
        let archive = best.map(|(archive, _)| archive);
        let log_match = best.map_or(own, |(_, log_match)| log_match);
        let other_ids = match own {
            LogMatch::Diverged {
                with_other_id: Some(anchor),
                log_end,
                ..
            } => Some(OtherIds {
                anchor,
                archive,
                confirmed: log_match.confirmed_anchor(archive.unwrap_or(ledger.row())),
                log_end,
            }),
            _ => None,
        };
        let reason = other_ids.map_or(ArchiveReason::LogChanged, |_| ArchiveReason::IdsChanged);
        if is_replaced && !self.archive(poll, observation, ledger, reason, archive).await? {
            return Ok(false);
        }
        self.returned = archive.filter(|_| !matches!(log_match, LogMatch::Diverged { .. }));
        if let Some(other_ids) = other_ids {
            ledger.on_ids_changed(observation, other_ids);
            return Ok(true);
        }
        if let Some(archive) = archive {
            ledger.on_former_log_returned(observation, archive);
        }
        ledger.on_anchors_verified(observation, log_match);
        if let Some(change) = IdChange::latest(&log.subscription, poll.stored(&observation.progress.partition)) {
            ledger.on_ids_confirmed(observation, change);
        }
        Ok(true)
    }

    /// Stores an [archive](Ledger::to_archive) of the checkpoint, so that we can resume from it if its log comes back.
    /// Returns `false` if the write loses its compare-and-swap.
    ///
    /// Does nothing if the checkpoint has no [anchor](Anchor), because we could not recognize that log.
    pub(super) async fn archive(
        &self,
        poll: &ShardPoll<'_>,
        observation: &PartitionObservation<'_>,
        ledger: &Ledger,
        reason: ArchiveReason,
        in_use: Option<&Checkpoint>,
    ) -> Result<bool, Failure> {
        Ok(ledger.row().anchor.is_none()
            || poll
                .write(&ledger.to_archive(observation, reason, &self.all, in_use))
                .await?)
    }

    /// Deletes the archived checkpoint that we resumed from, if any. Call this only after writing the current
    /// checkpoint. Otherwise a crash in between would lose the archive's list of finished positions.
    pub(super) async fn clean_up(&self, poll: &ShardPoll<'_>) -> Result<(), Failure> {
        if let Some(returned) = self.returned {
            poll.remove(returned).await?;
        }
        Ok(())
    }
}

/// Returns whether deliveries must wait until the checkpoint stores an [anchor](Anchor).
///
/// Suppose that we process messages, and a new deployment then derives message ids differently. It would not find our
/// records, so it would take the messages for lost and run them again. The anchor prevents that: the new deployment
/// rereads the anchor's message, gets a different id, and so notices the change.
pub(super) fn needs_first_anchor(kind: PartitionKind, row: &Checkpoint) -> bool {
    // A nonzero `unrecognized_until` means that the broker has deleted messages that could have served as anchors. A
    // JetStream work queue deletes every message on ack, so on JetStream we do not wait for an anchor again.
    row.anchor.is_none() && (kind == PartitionKind::Owned || row.evidence.unrecognized_until == 0)
}

/// Reads the next message to be processed, for use as the checkpoint's first [anchor](Anchor).
///
/// We do not wait for the first ack to provide an anchor, because a database backup may be taken before then. After
/// restoring that backup, we could not tell which log the checkpoint describes.
pub(super) async fn first_anchor(log: &LogReader, checkpoint: &Checkpoint) -> Result<Option<Anchor>, Failure> {
    match log.anchor_at(&checkpoint.partition, checkpoint.next).await {
        // Ignore a temporary broker failure. The first acked message can identify the log just as well.
        Err(Failure::Log(_)) => Ok(None),
        anchor => anchor,
    }
}
