//! Chooses the checkpoint to use when we start observing a partition: a new one, the stored one, or an archived one
//! whose log has come back.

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
        // The broker has acks tagged with this database's name. We process no delivery before its partition has a
        // checkpoint, so one existed and a restore has lost it.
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
        // A group with old records may be switching to a mirror of a log that it has already consumed. If we cannot get
        // the log's end, treat all positions as possibly mirrored rather than block deliveries.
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

/// A subscription's archived checkpoints for one partition. Each was saved when the log was replaced or the id source
/// changed, in case the old one comes back.
pub(super) struct ArchivedCheckpoints<'f> {
    all: Vec<&'f Checkpoint>,
    /// The archive that we resumed from, unless the log has diverged from it. The subscription's own row now replaces
    /// it, so `clean_up` deletes it.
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

    /// Updates the ledger to describe the current log, continuing from whichever checkpoint the log confirms furthest:
    /// the ledger's own or an archived one. `own` is the result of verifying the ledger's anchors.
    ///
    /// If the ledger's checkpoint may be needed again, it is archived first. Returns `false` if that write loses its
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

    /// Stores a copy of the ledger's checkpoint in case its log comes back, unless it has no anchor by which to
    /// identify that log. Returns `false` if the write loses its compare-and-swap.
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

    /// Deletes the archive that we resumed from, if any. Call this only after the ledger is written, or a crash would
    /// lose that archive's coverage.
    pub(super) async fn clean_up(&self, poll: &ShardPoll<'_>) -> Result<(), Failure> {
        if let Some(returned) = self.returned {
            poll.remove(returned).await?;
        }
        Ok(())
    }
}

/// Returns whether a checkpoint must be archived before we adapt it to a changed log. The archive is needed if the old
/// log may come back, or if a truncation during a replay removed messages that processes still hold and must skip.
pub(super) async fn needs_archive(
    log: &LogReader,
    observation: &PartitionObservation<'_>,
    row: &Checkpoint,
    log_match: LogMatch,
) -> Result<bool, Failure> {
    match log_match {
        LogMatch::Diverged { .. } | LogMatch::Empty => Ok(true),
        // After a truncation, a shared subscription keeps its position beyond the log's new end, so the truncation
        // looks like an ordinary deletion. Check the log's end to tell the two apart.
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

/// Returns whether deliveries must wait until the checkpoint has an anchor. The anchor contains a message id, from
/// which a process with a different id source learns that it cannot find our records, and must not rerun our messages.
///
/// A shared subscription waits only for its very first anchor, because a work queue deletes every anchor's message on
/// ack.
pub(super) fn needs_first_anchor(kind: PartitionKind, row: &Checkpoint) -> bool {
    row.anchor.is_none() && (kind == PartitionKind::Owned || row.evidence.unrecognized_until == 0)
}

/// Reads the message at `next`, to serve as the anchor of a checkpoint that has none. Without an anchor, a backup taken
/// before the first ack could not show which log its checkpoint belongs to.
pub(super) async fn first_anchor(log: &LogReader, checkpoint: &Checkpoint) -> Result<Option<Anchor>, Failure> {
    match log.anchor_at(&checkpoint.partition, checkpoint.next).await {
        // A failed read is not fatal, because the first ack also provides an anchor.
        Err(Failure::Log(_)) => Ok(None),
        anchor => anchor,
    }
}
