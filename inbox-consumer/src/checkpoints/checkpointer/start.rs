//! Chooses the checkpoint to use when we start reading a partition: a new one, the stored one, or an archived copy. A
//! copy is archived when the broker's log is replaced, and is used again if that log comes back.

use inbox_core::Checkpoint;
use inbox_core::for_consumers::{Canary, GroupNotes};
use inbox_core::operators::{Anchor, Sharding};

use super::task_context::TaskContext;
use crate::checkpoints::evidence::verify_anchors;
use crate::checkpoints::ledger::{
    AbsenceReason, ArchiveReason, IdChange, Ledger, LogMatch, OtherIds, PartitionKind, PartitionObservation, end_of,
    is_archive_of,
};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};

/// Creates a checkpoint for a partition that has none. If `has_had_checkpoint` is set, this process was already using
/// one, so an operator's reset or a restore has just removed it.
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
        (Some(_), _) if has_had_checkpoint => AbsenceReason::ResetWhileRunning,
        (Some(position), _) => AbsenceReason::Reset(position),
        // The broker says that consumers of this database have acked messages. We never process a delivery before its
        // partition has a checkpoint, so a checkpoint must have existed, and a restore has lost it.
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
            shards.check_missing_checkpoint(shard, partition).await?;
            AbsenceReason::Unknown
        }
    };
    let others = poll.stored(partition);
    let mut ledger = Ledger::initial(&log.subscription, observation, sharding, absence, others);
    if others.is_empty() && has_old_records(shard, poll) {
        // This partition is new to us, but the group has old records. The log may be a mirror of one that the group has
        // already consumed, so its existing messages may have been processed and their records purged. If we cannot get
        // the log's end, assume that for all positions rather than block deliveries.
        let end = match log.end(partition).await {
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

/// The archived copies of a subscription's checkpoint for one partition. We save a copy when the broker's log is
/// replaced, or when the consumer starts deriving message ids differently. If the old log or the old ids come back, we
/// resume from the copy.
pub(super) struct ArchivedCheckpoints<'f> {
    all: Vec<&'f Checkpoint>,
    /// The archived checkpoint that we resumed from, which `clean_up` deletes because the current checkpoint now
    /// replaces it. Left unset if the log contradicts part of that archive, so that the archive is kept.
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

    /// Adapts the checkpoint in `ledger` to the log that the broker has now. If an archived checkpoint matches the log
    /// up to a higher position, we continue from that one instead. `own` is the result of comparing the current
    /// checkpoint with the log.
    ///
    /// The current checkpoint is archived first if it may be needed again. Returns `false` if that write loses its
    /// compare-and-swap.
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
        let is_needed = needs_archive(log, observation, ledger.row(), own).await?;
        let is_replaced = is_needed || (best.is_some() && own != LogMatch::Same);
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

    /// Saves a copy of the checkpoint, so that we can resume from it if its log comes back. Returns `false` if the
    /// write loses its compare-and-swap.
    ///
    /// Does nothing if the checkpoint has no anchor, a past message by which we could recognize that log.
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

/// Returns whether to save a copy of a checkpoint before adapting it to a changed log. We need the copy in two cases:
///
/// - The old log may come back.
/// - The log was truncated during a replay. Processes may already have received some of the removed messages, and need
///   the old checkpoint to know that those are finished.
pub(super) async fn needs_archive(
    log: &LogReader,
    observation: &PartitionObservation<'_>,
    row: &Checkpoint,
    log_match: LogMatch,
) -> Result<bool, Failure> {
    match log_match {
        LogMatch::Diverged { .. } | LogMatch::Empty => Ok(true),
        // The newest messages that the checkpoint remembers are gone, either by an ordinary deletion or by a
        // truncation. The subscription's position does not tell us which: when processes share a partition (JetStream),
        // it stays beyond the end of a truncated log. Ask the broker where the log ends.
        LogMatch::AnchorsDeleted {
            has_older_messages: true,
            ..
        } if observation.kind != PartitionKind::Owned => {
            let first_unacked = row.next.min(observation.progress.floor);
            let may_replay = first_unacked < end_of(&row.finished) || row.tenure != observation.progress.tenure;
            Ok(may_replay && log.end(&row.partition).await? < row.recognized_until())
        }
        LogMatch::AnchorsDeleted { .. } | LogMatch::Same => Ok(false),
    }
}

/// Returns whether deliveries must wait until the checkpoint has an anchor, the position and id of one message. A
/// process that derives ids differently would not find our records, and would rerun our messages as lost. Comparing the
/// anchor's id with its own lets it notice the difference.
///
/// When processes share a partition (JetStream), we wait only for the very first anchor. A work queue deletes each
/// message on ack, so its checkpoint keeps losing its anchors.
pub(super) fn needs_first_anchor(kind: PartitionKind, row: &Checkpoint) -> bool {
    row.anchor.is_none() && (kind == PartitionKind::Owned || row.evidence.unrecognized_until == 0)
}

/// Reads the first message that the checkpoint has not passed yet, to serve as its first anchor (a message by which we
/// recognize the log later). Otherwise, after restoring a backup from before the first ack, we could not tell which log
/// the checkpoint belongs to.
pub(super) async fn first_anchor(log: &LogReader, checkpoint: &Checkpoint) -> Result<Option<Anchor>, Failure> {
    match log.anchor_at(&checkpoint.partition, checkpoint.next).await {
        // Ignore a temporary broker failure. The first acked message can identify the log just as well.
        Err(Failure::Log(_)) => Ok(None),
        anchor => anchor,
    }
}
